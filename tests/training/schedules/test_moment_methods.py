"""DES-LOC, MT-DAO and SAVIC: the author's implementation, plain PyTorch loops, and their defining properties."""

from __future__ import annotations

from collections import Counter

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from simdist._src.training.optimizers.moments import bound_adam_mean
from simdist.errors import InputError
from tests.training.parallelism.test_resharding import assert_unbroken
from tests.training.schedules.test_cross_replica_traffic import rows
from tests.training.schedules.test_training_pass import Trained, close, scenario

TEACHER = {"name": "teacher", "rows": 9, "columns": 8, "matrices": 2, "heterogeneity": 0.1}
TOKENS = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "batch": 2}
SGD = {"name": "sgd", "lr": 0.01}
MUON = {"name": "muon", "lr": 0.02}
DES_LOC = {"name": "des_loc", "every": 2, "first_moment_every": 3, "second_moment_every": 4}
MOMENTA = [{"decay": 0.99, "weight": 0.5, "every": 3}, {"decay": 0.8, "weight": 0.3}]
MT_DAO = {"name": "mt_dao", "every": 2, "momenta": MOMENTA, "second_moment_every": 4}


def train(schedule, mesh=(2, 1), **changes):
    return Trained(scenario(mesh, **{"workload": TEACHER, "steps": 7, "schedule": schedule, **changes}))


def review(schedule, **changes):
    chosen = scenario((2, 1), workload=TEACHER, schedule=schedule, **changes)
    return chosen.schedule.review(build_job(chosen, build_task(chosen)))


def run_torch(trained, make_optimizer, after_backward=None, after_step=None):
    """Train one copy of the parameters per replica with a torch optimizer, and return their mean."""
    task, mesh = trained.task, trained.scenario.mesh
    copies = [{name: x.clone().requires_grad_() for name, x in task.initial().items()} for _ in range(mesh.replicas)]
    optimizers = [make_optimizer(copy.values()) for copy in copies]
    groups = [[copy[name] for copy in copies] for name in copies[0]]
    for step in range(1, trained.scenario.steps + 1):
        for replica, copy in enumerate(copies):
            optimizers[replica].zero_grad()
            for shard in range(mesh.shards):
                (task.loss(copy, task.batch(replica * mesh.shards + shard, step)) / mesh.shards).backward()
        with torch.no_grad():
            for group in groups if after_backward else ():
                after_backward(step, group)
            for optimizer in optimizers:
                optimizer.step()
            for group in groups if after_step else ():
                after_step(step, group, [optimizer.state[p] for optimizer, p in zip(optimizers, group, strict=True)])
    return {name: torch.stack(group).mean(0).detach() for name, group in zip(copies[0], groups, strict=True)}


def average(tensors):
    mean = torch.stack(tensors).mean(0)
    for x in tensors:
        x.copy_(mean)


def count_moment_elements(trained):
    """Elements per moment that one of two replicas sends; a ring all-reduce over two sends the payload once."""
    found = Counter()
    for (_, purpose, axis, _, tensor, _), sent in rows(trained).items():
        if purpose == "moment_sync" and axis == "replicas":
            found[tensor.rpartition(":")[2]] += sent // (2 * 8)
    return found


# From github.com/Iacob-Alexandru-Andrei/torchtitan at 24d9ef90, torchtitan/experiments/fl: DesLocController on two
# threads with these periods, around torch.optim.Adam and AggMoAdopt (lr 0.01, second-moment decay 0.95, eps 1e-8), for
# nine steps on TEACHER's batches. The numbers are the distance of each mean parameter from its initial value.
@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    ("schedule", "distances"),
    [
        (DES_LOC | {"bound_momentum": False}, [0.24722248713084335, 0.5000049379265202, 0.5104628363918295]),
        (MT_DAO, [0.08947475639195134, 0.17176558626304744, 0.17486380755172165]),
    ],
    ids=["des_loc", "mt_dao"],
)
def test_matches_the_authors_implementation(schedule, distances):
    trained = train(schedule, steps=9)
    found = [(trained.params[name] - x).norm().item() for name, x in trained.task.initial().items()]
    assert found == pytest.approx(distances, rel=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [DES_LOC, MT_DAO, {"name": "savic", "every": 3}], ids=lambda s: s["name"])
def test_moments_survive_a_change_of_shards(schedule):
    route = [(2, 2, "stacked"), (2, 3, "stacked"), (2, 1, "inline")]
    assert_unbroken(route, optimizer={"name": "orth_dion", "rank": 2, "lr": 0.02}, schedule=schedule)


# -- DES-LOC ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "engine"),
    [
        ({"name": "adamw"}, "inline"),
        ({"name": "torch.optim:Adam"}, "stacked"),
        ({"name": "torch.optim:Adam", "runs_on": "gathered", "gather_parameters": True}, "stacked"),
    ],
    ids=["built-in", "torch", "gathered"],
)
def test_des_loc_is_the_plain_loop(optimizer, engine):
    def synchronize(step, group, states):
        for period, tensors in (2, group), (3, [s["exp_avg"] for s in states]), (4, [s["exp_avg_sq"] for s in states]):
            if step % period == 0:
                average(tensors)

    settings = {"optimizer": {**optimizer, "lr": 0.01, "betas": (0.9, 0.95)}, "engine": {"name": engine}}
    trained = train(DES_LOC | {"bound_momentum": False}, (2, 2), **settings)
    close(trained.params, run_torch(trained, lambda p: torch.optim.Adam(p, 0.01, (0.9, 0.95)), None, synchronize))


@pytest.mark.slow
def test_des_loc_without_moments_is_local_sgd():
    never = {"name": "des_loc", "every": 2, "first_moment_every": "never", "second_moment_every": "never"}
    close(train(never).params, train({"name": "local_sgd", "every": 2}).params, 0)


@pytest.mark.slow
def test_the_momentum_bound_does_not_change_local_adam():
    local_adam = {"name": "des_loc", "every": 2, "first_moment_every": 2, "second_moment_every": 2}
    close(train(local_adam).params, train(local_adam | {"bound_momentum": False}).params, 0)


def test_the_momentum_bound_is_reached_by_geometric_gradients():
    mean = square = torch.zeros((), dtype=torch.float64)
    for step in range(400):
        grad = (0.95 / 0.9) ** step
        mean, square = 0.9 * mean + 0.1 * grad, 0.95 * square + 0.05 * grad**2
    assert bound_adam_mean(2 * mean, square, (0.9, 0.95)).item() == pytest.approx(mean.item())


# TEACHER has two 9 x 8 matrices and a vector of 9, whose rows are padded to 12 on four shards.
@pytest.mark.slow(quick=1)
@pytest.mark.cover(4)
@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        ({"name": "adamw"}, {"mean": 2 * 204, "square": 204}),
        ({"name": "adamw", "betas": (0, 0.9)}, {"square": 204}),
        ({"name": "sgd"}, {}),
        ({"name": "sgd", "momentum": 0.9}, {"momentum": 2 * 204}),
        ({"name": "lion"}, {"momentum": 2 * 204}),
        ({"name": "muon"}, {"momentum": 2 * 192, "mean": 2 * 12, "square": 12}),
        ({"name": "normuon"}, {"momentum": 2 * 192, "row_squares": 24, "mean": 2 * 12, "square": 12}),
        ({"name": "orth_dion", "rank": 2}, {"buffer": 2 * 192, "mean": 2 * 12, "square": 12}),
    ],
    ids=str,
)
def test_des_loc_sends_only_the_moments_in_use(optimizer, expected):
    trained = train({"name": "des_loc", "every": 1}, (2, 4), optimizer={**optimizer, "lr": 0.01}, steps=6)
    assert count_moment_elements(trained) == expected


def test_des_loc_notes_a_period_without_a_moment():
    (note,) = review(DES_LOC, optimizer=SGD | {"momentum": 0.9})
    assert "second_moment_every" in note
    assert not review(DES_LOC)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["des_loc", "mt_dao", "savic"])
def test_unseen_tokens_and_lossy_codecs_cause_no_large_steps(name):
    wire = {"grads": "int4", "statistics": "int4"}
    trained = train({"name": name, "every": 2}, workload=TOKENS, steps=13, wire=wire, engine={"name": "stacked"})
    moved = max((trained.params[key] - x).abs().max().item() for key, x in trained.task.initial().items())
    # SAVIC allows the longest steps, of five times the learning rate.
    assert 0 < moved < 13 * 5.001 * 0.01


@pytest.mark.slow
@pytest.mark.parametrize(("name", "bounded"), [("torch.optim:NAdam", True), ("pytorch_optimizer:ADOPT", False)])
def test_only_torch_classes_with_adams_moments_are_bounded(name, bounded):
    pytest.importorskip(name.partition(":")[0])
    settings = {"optimizer": {"name": name, "lr": 0.01, "betas": (0.9, 0.95)}, "steps": 4}
    one, other = (train(DES_LOC | {"first_moment_every": 1, "bound_momentum": b}, **settings) for b in (True, False))
    assert (one.losses != other.losses) == bounded


# -- MT-DAO -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weight", "plain", "with_momentum"),
    [
        (1.0, SGD, {"name": "sgd", "lr": 0.001, "momentum": 0.9}),
        (0.9, SGD, {"name": "sgd", "lr": 0.001, "momentum": 0.9, "nesterov": True}),
        (0.0, SGD, SGD),
    ],
    ids=["heavy ball", "Nesterov", "none"],
)
def test_mt_dao_with_sgd_generalizes_momentum(weight, plain, with_momentum):
    mixed = train({"name": "mt_dao", "every": 2, "momenta": [{"decay": 0.9, "weight": weight}]}, optimizer=plain)
    expected = train({"name": "des_loc", "every": 2, "first_moment_every": 2}, optimizer=with_momentum)
    close(mixed.params, expected.params)
    assert count_moment_elements(mixed).total() == count_moment_elements(expected).total()


def test_mt_dao_runs_adopt_for_the_auxiliary_parameters_of_muon():
    sent = count_moment_elements(train({"name": "mt_dao", "every": 2}, optimizer=MUON | {"mu": 0}, steps=2))
    assert sent == {"momentum_0": 153, "square": 9}


@pytest.mark.slow
def test_mt_dao_notes_that_it_replaces_the_first_beta():
    (note,) = review(MT_DAO)
    assert "betas[0] = 0.9" in note
    assert not review({"name": "mt_dao"}, optimizer={"name": "adamw", "lr": 0.01, "betas": (0.999, 0.9999)})


def test_mt_dao_rejects_weights_above_one():
    with pytest.raises(InputError, match=r"(?s)momenta.*\[0.9, 0.2\]"):
        review({"name": "mt_dao", "momenta": [{"weight": 0.9}, {"weight": 0.2}]})


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [MT_DAO, {"name": "savic", "every": 3}], ids=["mt_dao", "savic"])
def test_torch_adamw_is_replaced_like_the_built_in_one(schedule):
    settings = {"lr": 0.01, "betas": (0.8, 0.9), "weight_decay": 0.1}
    one, other = (train(schedule, optimizer={"name": name, **settings}) for name in ("adamw", "torch.optim:AdamW"))
    close(one.params, other.params, 0)


# -- SAVIC ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_savic_is_the_plain_loop():
    squares = {}

    def precondition(step, group):
        if step % 3 == 1:
            statistic = torch.stack([p.grad.square() for p in group]).mean(0)
            squares[group[0]] = 0.7 * squares.get(group[0], 0) + 0.3 * statistic
        scale = (squares[group[0]] / (1 - 0.7 ** ((step + 2) // 3))).sqrt().clamp(min=0.05)
        for p in group:
            p.grad = (p.grad / scale).clamp(-1.5, 1.5)

    def synchronize(step, group, states):
        if step % 3 == 0:
            average(group)

    schedule = {"name": "savic", "every": 3, "decay": 0.7, "floor": 0.05, "clip": 1.5}
    trained = train(schedule, (3, 2), optimizer=SGD | {"momentum": 0.5})
    close(trained.params, run_torch(trained, lambda p: torch.optim.SGD(p, 0.01, 0.5), precondition, synchronize))


def test_savic_in_every_step_is_rmsprop_on_the_global_batch():
    rmsprop = {"name": "adamw", "lr": 0.01, "betas": (0, 0.9), "eps": 1e-20, "weight_decay": 0.1}
    savic = train({"name": "savic", "every": 1, "statistic": "squared_mean", "clip": None}, optimizer=rmsprop)
    close(savic.params, Trained(scenario((2, 1), workload=TEACHER, steps=7, optimizer=rmsprop)).params)


@pytest.mark.slow
def test_savic_with_a_constant_preconditioner_is_local_sgd():
    savic = train({"name": "savic", "every": 3, "floor": 100}, optimizer=SGD | {"lr": 1})
    close(savic.params, train({"name": "local_sgd", "every": 3}, optimizer=SGD).params)
    assert count_moment_elements(savic) == {"square": 3 * 153}
