"""The contributed schedules against closed forms and plain loops."""

import numpy as np
import pytest
import torch

from simdist._src.extras.catalog.contrib import fsgld
from simdist._src.extras.catalog.contrib.diff2 import DIFF2
from simdist._src.extras.catalog.contrib.fed_curriculum import FedCurriculum
from simdist._src.extras.catalog.contrib.proxskip import ProxSkip
from simdist._src.models.rng import sample_indices
from simdist._src.training.parallelism.privacy.per_example import split_batch, sum_clipped_gradients
from simdist._src.worker.program.objective import RngKey
from simdist.errors import InputError
from simdist.program.random import normal, stream
from tests.extras.catalog.contrib.problems import (
    MODULE,
    assert_close,
    compute_loss,
    configure,
    make_job,
    pose,
    tensor,
    train,
)

DIVIDED = {**MODULE, "partition": "iid"}
compute_gradient = torch.func.grad(compute_loss)


def list_examples(task, client):
    sizes = task.data_shards.sizes
    return split_batch(task.data_shards.read(sum(sizes[:client]) + np.arange(sizes[client]), 0, 1))


def compute_norm(values):
    return torch.cat([x.flatten() for x in values.values()]).norm()


def subtract(a, b, factor=1.0):
    return {name: x - factor * b[name] for name, x in a.items()}


def average(terms):
    return {name: sum(term[name] for term in terms) / len(terms) for name in terms[0]}


def test_proxskip_equals_a_plain_loop_that_solves_a_quadratic_game():
    def game(p, b):
        return (p["x"] ** 2 / 2 + p["x"] * p["y"] - p["y"] ** 2 / 2 - b[0] * p["x"] + b[1] * p["y"]).sum()

    schedule, offsets = ProxSkip(probability=0.5, maximize=("y",)), [[2, 0], [0, 2]]
    x, h, path = tensor([[3, 3]] * 2), 0, []
    for step in range(1, 201):
        local = x - 0.25 * (x @ tensor([[1, 1], [-1, 1]]).T - tensor(offsets) - h)
        x = (local - h / 2).mean(0).expand(2, 2) if schedule.synchronizes(0, step) else local
        h = h + 2 * (x - local)
        path.append(x.mean(0))
    assert_close((x, h), (tensor([[0, 1]] * 2), tensor([[-1, 1], [1, -1]])))
    problem = pose({"x": [3], "y": [3]}, game, lambda worker, _: offsets[worker])
    found = train(problem, 8, 2, schedule=schedule, optimizer={"name": "sgd", "lr": 0.25})
    assert_close(torch.cat([found["x"], found["y"]]), path[7])


@pytest.mark.slow
def test_proxskip_removes_the_drift_of_unequal_curvatures():
    problem = pose({"w": [0]}, lambda p, d: (d[0] * (p["w"] - d[1]) ** 2).sum() / 2, lambda i, _: [[2, -1], [6, 3]][i])
    assert train(problem, 60, 2, schedule=ProxSkip(probability=0.5))["w"].item() == pytest.approx(2, abs=1e-5)


def test_diff2_noise_scales_equal_the_worked_example():
    assert DIFF2().compute_noise_scales(2000, [1000] * 10) == pytest.approx((0.002449, 0.02191), rel=3e-4)


@pytest.mark.slow
@pytest.mark.parametrize("restart", [1, 3])
def test_diff2_equals_a_plain_loop(restart):
    schedule = DIFF2(restart=restart, clip=1.5, difference_clip=2)
    task = make_job(configure(DIVIDED, 5, 3, schedule=schedule)).task
    x, previous, scales = task.initial(), None, schedule.compute_noise_scales(5, task.data_shards.sizes)
    for step in range(1, 6):
        restarts, clipped = (step - 1) % restart == 0, []
        if restarts:
            v = dict.fromkeys(x, 0)
        radius = 1.5 if restarts else 2 * compute_norm(subtract(x, previous))
        for example in list_examples(task, 0) + list_examples(task, 1):  # of equal size
            g = subtract(compute_gradient(x, example), v if restarts else compute_gradient(previous, example))
            clipped.append({n: part * min(1, radius / (compute_norm(g) + 1e-6)) for n, part in g.items()})
        std = radius * scales[not restarts]
        v = {n: v[n] + g + std * normal(g.shape, 0, f"diff2/{n}", 0, step) for n, g in average(clipped).items()}
        x, previous = subtract(x, v, 0.1), x
    assert_close(train(DIVIDED, 5, 3, schedule=schedule), x)


def test_diff2_without_noise_and_clipping_is_gradient_descent():
    problem = pose({"w": [1, -2]}, lambda p, _: p["w"].square().sum() / 2)
    found = train(problem, 4, 3, schedule=DIFF2(epsilon=None, clip=1e6, difference_clip=1e6))
    assert_close(found["w"], 0.9**4 * tensor([1, -2]))


def make_dropout_model():
    return torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(3, 1))


@pytest.mark.slow
def test_both_gradients_of_a_difference_see_the_same_dropout():
    job = make_job(configure({**MODULE, "model": make_dropout_model}, 1))
    params, examples = job.task.initial(), split_batch(job.task.batch(0, 1)) * 4
    sums, _ = sum_clipped_gradients(job.objective(1), params, examples, RngKey(0, 1), 1.0, params)
    assert compute_norm(sums) == 0


@pytest.mark.parametrize(
    ("pacing", "middle"),
    [("linear", 600), ("quadratic", 400), ("root", 765), ("exponential", 205), ("logarithmic", 944), ("step", 200)],
)
def test_curriculum_grows_as_its_pacing_function(pacing, middle):
    schedule = FedCurriculum(every=100, pacing=pacing)
    assert [schedule.count_examples(1000, step) for step in (0, 40, 80, 99)] == [200, middle, 1000, 1000]


@pytest.mark.parametrize(
    ("order", "scoring"), [("easiest", "global"), ("hardest", "local"), ("easiest", "both"), ("random", "global")]
)
def test_curriculum_equals_a_plain_loop(order, scoring):
    schedule = FedCurriculum(every=2, order=order, scoring=scoring, start=0.3, ramp=1)
    task = make_job(configure(DIVIDED, 4, 3, schedule=schedule)).task
    models = [task.initial()] * 2
    for first in (1, 3):
        server = average(models)
        for client, own in enumerate(models):
            scorers, examples = (
                {"global": [server], "local": [own], "both": [server, own]}[scoring],
                list_examples(task, client),
            )
            ranks = tensor([sum(compute_loss(m, one) for m in scorers) for one in examples]).argsort(
                descending=order == "hardest"
            )
            if order == "random":
                ranks = torch.randperm(7, generator=stream(0, "curriculum", client, first))
            x = server
            for step, size in ((first, 2), (first + 1, 4)):
                drawn = ranks[sample_indices(0, "batch", step, 2 * (client + 1), 2, size)]
                x = subtract(x, average([compute_gradient(x, examples[i]) for i in drawn]), 0.1)
            models[client] = x
    assert_close(train(DIVIDED, 4, 3, schedule=schedule), average(models))


def test_wafl_moves_the_inputs_of_a_linear_loss_by_the_closed_form():
    problem = pose({"w": [1, -2]}, lambda p, z: (z @ p["w"]).mean(), lambda *_: [[1, 1], [3, 5]])
    inputs = tensor([2, 3]) + tensor([1, -2]) / 0.05 * (1 - 0.5**10)
    assert_close(train(problem, 1, 2, schedule={"name": "wafl", "every": 1})["w"], tensor([1, -2]) - 0.1 * inputs)


@pytest.mark.slow
def test_wafl_on_a_module_moves_the_inputs_and_not_the_targets():
    task = make_job(configure(MODULE, 1)).task
    params, (x, y) = task.initial(), task.batch(0, 1)  # the server has no batch
    z = x + 10 * len(x) * torch.func.grad(compute_loss, 1)(params, (x, y))[0]
    found = train(MODULE, 1, 2, schedule={"name": "wafl", "every": 1, "iterations": 1})
    assert_close(found, subtract(params, compute_gradient(params, (z, y)), 0.1))


@pytest.mark.parametrize(("exact", "prior"), [(True, 0), (False, 0.5)])
def test_fsgld_equals_a_plain_loop(exact, prior, monkeypatch):
    """With exact surrogates, the drift is that of the whole posterior, 2 (x - 1), at either client."""
    means, x, fits = [-1, 3], tensor([0]), []
    if exact:
        monkeypatch.setattr(fsgld._Program, "fit_surrogate", lambda _, s: {"w": tensor([[1], [-means[s.client]]]) / 2})
    for visit in range(7):
        client = visit % 2 if visit < 4 else int(torch.randperm(2, generator=stream(0, "clients", 0, visit))[0])
        grads = []
        for step in (2 * visit + 1, 2 * visit + 2):
            grads.append(x - means[client])
            drift = 2 * grads[-1] + prior * x
            if visit >= 2:
                pulls = [precision * (x - mean) for precision, mean in fits[:2]]
                drift = 2 * (x - 1) if exact else drift + sum(pulls) - 2 * pulls[client]
            x = x - 0.05 * drift + 0.1**0.5 * normal((1,), 0, "fsgld/w", 0, step)
        fits.append((torch.cat(grads).var(correction=0), x))
    problem = pose({"w": [0]}, lambda p, m: (p["w"] - m).square().sum() / 2, lambda i, _: [means[i]])
    assert_close(train(problem, 14, 2, schedule=fsgld.FSGLD(clients=2, every=2, prior=prior))["w"], x)


@pytest.mark.parametrize(
    ("schedule", "workload", "message"),
    [
        ({"name": "proxskip", "maximize": ["critic.*"]}, "teacher", r"schedule.maximize: got 'critic"),
        ({"name": "wafl", "gamma": 0.5}, "teacher", r"schedule.*gamma 0.5"),
        ({"name": "wafl", "inputs": 2}, "teacher", r"workload: .*entry 2"),
        ("fsgld", "teacher", r"mesh.replicas: got 3"),
        ("diff2", {**MODULE, "partition": {"name": "iid", "shards": 4}}, r"partition.shards: got 4"),
    ],
)
def test_unsuitable_settings_are_rejected(schedule, workload, message):
    with pytest.raises(InputError, match=message):
        train(workload, 1, 3, schedule=schedule)


@pytest.mark.parametrize(
    ("schedule", "key"), [(fsgld.FSGLD(every=1), "every"), (FedCurriculum(order="random", scoring="both"), "scoring")]
)
def test_setting_that_disables_part_of_the_method_is_noted(schedule, key):
    job = make_job(configure("teacher", 1, 2, schedule=schedule))
    assert any(note.startswith(f"schedule.{key}:") for note in schedule.review(job))
