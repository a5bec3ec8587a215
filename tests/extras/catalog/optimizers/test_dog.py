"""DoG against the authors' code and a dense loop. ``catalogue.py`` has the layerwise form's shared tests."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from simdist.errors import InputError
from simdist.optim import RuleOptimizer
from simdist.optimizers import DoG
from tests.engines.test_checkpoint_state import resumes_to_the_same_bits
from tests.engines.test_checkpoint_state import scenario as checkpoint_scenario
from tests.engines.test_dry_run import check as check_plan
from tests.reference_inputs import gradient, sums
from tests.training.optimizers.teacher_runs import (
    STEPS,
    assert_same,
    make_problem,
    make_scenario,
    on_every_mesh,
    run,
    run_params,
)
from tests.training.parallelism.test_resharding import ROUTES, assert_unbroken

DOG = {"name": "dog", "initial_distance": 0.1}
#: Checksums of the parameters and of their average from github.com/formll/dog 8d45cf5, by ``layerwise``.
RECORDED = {
    False: [
        [2.250414372, 8.726905749, -2.970176023, -1.410831524],
        [2.384219912, 9.214637069, -3.220769529, -1.473333732],
    ],
    True: [
        [2.267119274, 8.58143608, -2.880135725, -1.385672588],
        [2.39973095, 9.088565672, -3.146217686, -1.45099442],
    ],
}


def dense_dog(x0, gradients, steps, initial_distance=0.1, layerwise=False, decay=0.0):
    """Return the parameters and their average with gamma 8."""
    groups = [[name] for name in x0] if layerwise else [list(x0)]
    x, average = dict(x0), dict(x0)
    distances = [initial_distance * (1 + torch.cat([x[n].flatten() for n in group]).norm()) for group in groups]
    totals = [1e-8] * len(groups)
    for step in range(steps):
        g = {name: value + decay * (value.ndim == 2) * x[name] for name, value in gradients(x, step).items()}
        for i, group in enumerate(groups):
            distances[i] = max(distances[i], torch.cat([(x[n] - x0[n]).flatten() for n in group]).norm())
            totals[i] += sum(g[n].square().sum() for n in group)
            x |= {n: x[n] - distances[i] / totals[i] ** 0.5 * g[n] for n in group}
        average = {n: torch.lerp(average[n], x[n], 9 / (step + 9)) for n in x}
    return x, average


@pytest.mark.external
@pytest.mark.parametrize("layerwise", [False, True])
def test_the_dense_loop_matches_the_authors_code(layerwise):
    x0 = {str(shape): gradient(shape, 20) for shape in ((9, 5), (5, 9), (6, 6))}
    results = dense_dog(x0, lambda x, t: {n: v + gradient(v.shape, t) for n, v in x.items()}, 10, 0.01, layerwise, 0.1)
    got = torch.stack([sums(torch.cat([x.flatten() for x in result.values()]))[:4] for result in results])
    torch.testing.assert_close(got, torch.tensor(RECORDED[layerwise], dtype=torch.float64), rtol=0, atol=1e-8)


@pytest.mark.slow(quick=2)
@on_every_mesh
@pytest.mark.parametrize(("layerwise", "averaging"), [(False, None), (False, 8), (True, 8)])
def test_every_mesh_matches_the_dense_loop(mesh, engine, layerwise, averaging):
    settings = {**DOG, "weight_decay": 0.1, "layerwise": layerwise, "averaging": averaging}
    result = run(make_scenario(settings, mesh, engine))
    assert_same(result.params, dense_dog(*make_problem(), STEPS, layerwise=layerwise, decay=0.1)[bool(averaging)])
    sent = [(op.op, op.axis, op.payload_bytes) for op in result.collectives if op.purpose == "optimizer"]
    # Two float64 numbers for the model, or for each of three matrices and a bias.
    sizes = [3 * 16, 16] if layerwise else [16]
    assert sorted(sent, reverse=True) == [("all_reduce", "shards", size) for size in sizes if "shards" in mesh]


@pytest.mark.slow
def test_pipeline_stages_share_one_step_size():
    assert_same(run_params(DOG, {"stages": 2, "shards": 2}, schedule="pipeline"), dense_dog(*make_problem(), STEPS)[0])


def test_an_outer_optimizer_takes_norms_over_the_model():
    # With one SGD step at rate 1, the pseudo-gradient is the gradient.
    schedule = {"name": "diloco", "every": 1, "outer": DOG}
    got = run_params({"name": "sgd", "lr": 1.0}, {"replicas": 2, "shards": 2}, schedule=schedule)
    assert_same(got, dense_dog(*make_problem(), STEPS)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "mesh"), [("async_server", {"replicas": 2}), ("async_pipeline", {"stages": 2, "shards": 2})]
)
def test_asynchronous_schedules_approach_the_optimum(schedule, mesh):
    task = make_scenario(DOG)
    optimum, (initial, _) = task.workload.build(task.seed, torch.float64, torch.device("cpu")).optimum, make_problem()
    got = run_params({**DOG, "initial_distance": 0.03}, mesh, schedule=schedule)
    assert all((got[name] - x).norm() < (initial[name] - x).norm() for name, x in optimum.items())


@pytest.mark.slow
def test_runs_resume_reshard_and_match_their_plan():
    settings = {**DOG, "averaging": 8}
    resumes_to_the_same_bits(checkpoint_scenario(optimizer=settings))
    assert_unbroken(ROUTES["mixed"], optimizer=settings)
    check_plan(make_scenario(settings, {"replicas": 2, "shards": 2}))


def test_separate_updates_are_rejected_instead_of_becoming_layerwise():
    model = nn.Linear(3, 2)
    with pytest.raises(InputError, match="prepare_step"):
        RuleOptimizer(model, DoG())
    optimizer = RuleOptimizer(model, DoG(layerwise=True))
    before = model.weight.clone()
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    assert not torch.equal(model.weight, before)
