"""Worker states that move to another mesh: training continues as it would have, or the error says why it cannot."""

from __future__ import annotations

from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from simdist._src.engines.checkpoint_state import SavedBlock
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.resharding import reshard_checkpoint
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.checkpoints import Checkpoint
from simdist._src.training.optimizers.base import Rule
from simdist.errors import InputError
from simdist.program.state_serialization import DynamicState
from tests.models.catalogue import MODELS
from tests.training.aggregation.catalogue import CATALOGUE
from tests.training.optimizers.catalogue import CASES

BATCH = 12
#: 10 rows do not divide among 3 or 4 shards, nor 3 matrices among 2 or 4 owners.
TEACHER = {"name": "teacher", "rows": 10, "columns": 7, "matrices": 3}
EXPERTS = {
    "name": "module",
    **{
        key: f"tests.training.optimizers.stacked_model:{name}"
        for key, name in (("model", "stacked"), ("loss", "loss"), ("dataset", "data"))
    },
}
#: (replicas, shards, engine) for consecutive steps.
ROUTES = {
    "inline": [(1, 2, "inline"), (2, 3, "inline"), (3, 1, "inline"), (1, 4, "inline")],
    "stacked": [(2, 2, "stacked"), (2, 1, "stacked"), (1, 3, "stacked"), (3, 2, "stacked")],
    "mixed": [(4, 1, "stacked"), (1, 1, "inline"), (2, 2, "stacked"), (2, 3, "inline")],
}


class Result(NamedTuple):
    params: dict[str, torch.Tensor]
    notes: list[str]
    #: Each worker's state at the end, if the engine is inline.
    states: list[Any]


def train(route, steps=2, workload=TEACHER, accumulate=False, **settings) -> Result:
    """Take ``steps`` steps on each mesh of ``route``, or the given list of step counts.

    The global batch stays the same through the batch size, or with ``accumulate`` through micro-batches of one example.
    """
    counts = [steps] * len(route) if isinstance(steps, int) else steps
    checkpoint, done, notes = None, 0, []
    for (replicas, shards, name, *batches), count in zip(route, counts, strict=True):
        share = BATCH // (replicas * shards)
        scenario = Scenario.from_dict(
            {
                "steps": 100,
                "dtype": "float64",
                "workload": {**workload, "batch": 1 if accumulate else share},
                "accumulate": share if accumulate else 1,
                "mesh": {"replicas": replicas, "shards": shards, "matrix_batches": batches[0] if batches else None},
                "engine": {"name": name},
                "optimizer": {"name": "adamw", "lr": 0.01},
                **settings,
            }
        )
        job = build_job(scenario, build_task(scenario))
        with build_engine(scenario, job) as engine:
            if checkpoint is not None:
                parts, new_notes = reshard_checkpoint(checkpoint, engine, scenario.schedule, job)
                engine.restore(parts, done)
                notes += new_notes
            if count:
                list(engine.steps(done + 1, done + count))
            done += count
            checkpoint = Checkpoint(Path("saved"), done, scenario.to_dict(), {}, {}, 0.0, list(engine.save()), None)
            params = engine.parameters()
    return Result(params, notes, SavedBlock.from_bytes(checkpoint.blocks[0][1]).states)


def assert_unbroken(route, tolerance=1e-9, **settings) -> None:
    unbroken = train(route[:1], 2 * len(route), **settings)
    torch.testing.assert_close(train(route, **settings).params, unbroken.params, rtol=0, atol=tolerance)


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@pytest.mark.parametrize(("case", "route"), list(zip(CASES, cycle(ROUTES))), ids=lambda x: getattr(x, "id", x))
def test_optimizer_resumes_on_other_meshes(case, route) -> None:
    """The result is that of an unbroken run, unless the method depends on the mesh."""
    if case.sharded is None or case.replicated is None:
        assert all(x.isfinite().all() for x in train(ROUTES[route], optimizer=case.rule).params.values())
    else:
        assert_unbroken(ROUTES[route], optimizer=case.rule, evaluation={"ema": 0.5})


@pytest.mark.slow
@pytest.mark.cover(1, ids=["dion$", "muon$", "adam"])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_reshard_round_trip_preserves_optimizer_state(case) -> None:
    route = [(2, 3, "inline"), (2, 2, "stacked", "owners"), (2, 3, "inline")]
    moved = train(route, [3, 0, 2], optimizer=case.rule)
    if moved.notes:
        assert all("warm start" in note for note in moved.notes)
        assert case.id == "ef21_muon rank"
    else:
        torch.testing.assert_close(moved.params, train(route[:1], 5, optimizer=case.rule).params, rtol=0, atol=1e-12)


@pytest.mark.slow(quick=1)
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", CATALOGUE)
def test_reshard_round_trip_preserves_compression_state(name) -> None:
    route, settings = (
        [(3, 2, "inline"), (3, 1, "stacked"), (3, 2, "inline")],
        {"compression": {"replicas": CATALOGUE[name].method}},
    )
    moved, unbroken = train(route, [3, 0, 0], **settings), train(route[:1], 3, **settings)
    for state in (*moved.states, *unbroken.states):
        for memory in state["memories"].values():
            memory.pop("right", None)  # PowerSGD's warm start, one per shard
    torch.testing.assert_close(moved.states, unbroken.states, rtol=0, atol=0)


@pytest.mark.cover(3)
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize(
    ("meshes", "compression"),
    [
        ([(2, 2), (3, 2), (6, 2)], {"replicas": {"name": "powersgd", "rank": 1, "min_rate": 1.0}}),
        ([(4, 1), (3, 1), (2, 1)], {"replicas": {"name": "powersgd", "rank": 1, "alternate": True}}),
        ([(1, 4), (1, 3), (1, 2)], {"shards": {"name": "powersgd", "rank": 1}}),
        ([(2, 2), (3, 1), (2, 3)], {"replicas": {"name": "ef21", "codec": "fp64", "eta": 0.5}}),
        ([(2, 2), (1, 3), (2, 3)], {"shards": {"name": "ef21", "codec": "fp64", "eta": 0.5}}),
        ([(2, 2), (1, 3), (2, 3)], {"shards": {"name": "error_feedback", "codec": "fp64", "momentum": 0.5}}),
    ],
    ids=str,
)
def test_linear_compression_depends_only_on_the_mean_state(meshes, compression, engine) -> None:
    # PowerSGD draws its first factor by shape, and 12 rows need no padding.
    workload = {**TEACHER, "rows": 12} if "powersgd" in str(compression) else TEACHER
    assert_unbroken([(*mesh, engine) for mesh in meshes], compression=compression, workload=workload)


def sum_residuals(states, replicas):
    """Return everything that 1-bit Adam still has to add to the mean momentum of the first stack."""
    rules = [state["rules"][-1] for state in states]
    own = sum(rule["error"] for rule in rules).flatten(1) / replicas
    return own + torch.cat([rule["sum_error"] for rule in rules], 1)[:, : own.shape[1]]


def test_resharding_preserves_onebit_adam_residuals() -> None:
    optimizer = {"name": "onebit_adam", "lr": 0.01, "warmup_steps": 1}
    before = train([(3, 1, "inline")], 3, optimizer=optimizer)
    after = train([(3, 1, "inline"), (4, 1, "inline")], [3, 0], optimizer=optimizer)
    assert sum_residuals(before.states, 3).abs().min() > 0
    torch.testing.assert_close(sum_residuals(after.states, 4), sum_residuals(before.states, 3))
    assert [note for note in after.notes if "'error'" in note]


@pytest.mark.parametrize("name", ["dion", "adadion_v2"])
def test_resharding_transposes_dion_momentum_when_left_side_changes(name) -> None:
    settings = {"optimizer": {"name": name, "lr": 0.01, "rank": 2}, "workload": {**TEACHER, "columns": 10}}
    before = train([(1, 1, "inline")], **settings)
    after = train([(1, 1, "inline"), (1, 2, "inline")], [2, 0], **settings)
    buffer = torch.cat([state["rules"][-1]["buffer"] for state in after.states], 1)
    assert torch.equal(buffer[:3], before.states[0]["rules"][-1]["buffer"].mT)
    assert [note for note in after.notes if "left_side" in note]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "optimizer",
    [
        {"name": "orth_dion", "rank": 2},
        {"name": "normuon"},
        {"name": "numuon", "krylov": {"warm_start": True, "oversampling": 1}},
    ],
    ids=lambda optimizer: optimizer["name"],
)
def test_resharding_experts_matches_an_uninterrupted_run(optimizer, route) -> None:
    assert_unbroken(ROUTES[route], 1e-7, optimizer={**optimizer, "lr": 0.02}, workload=EXPERTS)


@pytest.mark.slow
def test_resharding_with_lora_and_dropout_matches_an_uninterrupted_run() -> None:
    workload = MODELS["LoRA transformer"].scenario((1, 1)).to_dict()["workload"]
    assert_unbroken([(4, 1, "inline"), (1, 3, "inline")], workload=workload, accumulate=True)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "workload",
    [
        {"name": "byte_gpt", "width": 8, "heads": 2, "depth": 1, "context": 4, "validation_batches": 1},
        {"name": "digits", "hidden": 7, "validation_batches": 1},
    ],
    ids=lambda workload: workload["name"],
)
def test_resharding_preserves_the_examples_of_each_step(workload) -> None:
    assert_unbroken(ROUTES["mixed"], workload=workload)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize(
    "inner",
    [
        {"name": "orth_dion", "rank": 2},
        {"name": "torch.optim:NAdam"},
        {"name": "torch.optim:Adafactor", "gather_parameters": True},
    ],
    ids=lambda inner: inner["name"],
)
def test_diloco_replicas_keep_their_own_state_between_syncs(inner, engine) -> None:
    schedule = {"name": "diloco", "every": 3, "outer": {"name": "torch.optim:SGD", "lr": 0.7, "momentum": 0.9}}
    route = [(2, 2, engine), (2, 3, engine), (2, 1, engine), (2, 2, "inline")]
    assert_unbroken(route, optimizer={**inner, "lr": 0.02}, schedule=schedule)


class Columns(NamedTuple):
    rows: torch.Tensor
    columns: torch.Tensor


class ColumnSums(Rule):
    """An optimizer that does not describe its state, one field of which sums over the worker's own rows."""

    name: str = "column_sums"
    local: bool = False

    def init(self, stack, x, worker):
        return Columns(torch.zeros_like(x), x.sum(-len(stack.shape)) * self.local)

    async def update(self, stack, x, grad, state, lr, worker):
        columns = state.columns + grad.sum(-len(stack.shape)) * self.local
        return x - lr * (state.rows + grad), Columns(state.rows + grad, columns)


def test_custom_state_layout_is_inferred_from_its_shape() -> None:
    assert_unbroken([(1, 2, "inline"), (1, 3, "inline")], optimizer=ColumnSums(lr=0.01))


#: For each container: how it holds a momentum tensor, and how the tensor is read back.
CONTAINERS = {
    "tensor": (lambda x: x, lambda state: state),
    "tuple": (lambda x: (None, x, 3), lambda state: state[1]),
    "nested": (lambda x: {"moments": [x], "unused": {}}, lambda state: state["moments"][0]),
    "none": (lambda x: None, lambda state: 0),
    "growing": (lambda x: DynamicState(momentum=x) if x.any() else DynamicState(), lambda s: s.get("momentum", 0)),
}


class Momentum(Rule):
    """Heavy-ball momentum, kept in one of the ``CONTAINERS``."""

    name: str = "momentum"
    container: str

    def init(self, stack, x, worker):
        return CONTAINERS[self.container][0](torch.zeros_like(x))

    async def update(self, stack, x, grad, state, lr, worker):
        pack, unpack = CONTAINERS[self.container]
        momentum = 0.9 * unpack(state) + grad
        return x - lr * momentum, pack(momentum)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("route", ["inline", "mixed"])
@pytest.mark.parametrize("container", ["tensor", "tuple", "nested", "none"])
def test_custom_state_may_be_in_any_container(container, route) -> None:
    assert_unbroken(ROUTES[route], optimizer=Momentum(lr=0.01, container=container))


def test_stateless_compression_allows_resharding_to_one_replica() -> None:
    # The median of two gradients is their mean.
    assert_unbroken([(2, 1, "inline"), (1, 2, "inline")], compression={"replicas": {"name": "median"}})


@pytest.mark.parametrize(
    ("meshes", "settings", "cause"),
    [
        ([(1, 2), (1, 3)], {"optimizer": ColumnSums(lr=0.01, local=True)}, "'columns'"),
        ([(1, 2), (1, 3)], {"optimizer": Momentum(lr=0.01, container="growing")}, "'momentum'"),
        ([(2, 1), (3, 1)], {"schedule": {"name": "diloco"}}, "mesh.shards"),
        ([(3, 1), (4, 1)], {"compression": {"replicas": {"name": "median", "beta": 0.9}}}, "'momentum'"),
        ([(2, 1), (1, 2)], {"compression": {"replicas": {"name": "error_feedback"}}}, "compression.replicas"),
    ],
    ids=["custom", "growing", "diloco", "robust momentum", "dropped residual"],
)
def test_state_that_cannot_be_resharded_raises(meshes, settings, cause) -> None:
    with pytest.raises(InputError, match=f"mesh: got {meshes[1][0]} replicas x {meshes[1][1]} shards.*{cause}"):
        train([(*mesh, "inline") for mesh in meshes], **settings)
