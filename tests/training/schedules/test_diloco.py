"""DiLoCo: a reference loop of torch optimizers, and properties that follow from its definition."""

from __future__ import annotations

from math import ceil, prod
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.engines.lockstep import LockstepBlock
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override
from simdist.optimizers import SGD, AdamW, Muon
from simdist.schedules import DiLoCo
from tests.engines.test_checkpoint_state import resumes_to_the_same_bits
from tests.engines.test_checkpoint_state import scenario as half_done
from tests.training.schedules.test_cross_replica_traffic import rows
from tests.training.schedules.test_training_pass import GPT, Trained, close, scenario

TEACHER = {"name": "teacher", "rows": 9, "columns": 8, "matrices": 3, "heterogeneity": 0.1}
EVERY = 3


def diloco(mesh: tuple[int, int], every: int = EVERY, outer: Any = None, **changes: Any) -> Scenario:
    schedule = {"name": "diloco", "every": every, **({"outer": outer} if outer else {})}
    return scenario(mesh, **{"workload": TEACHER, "steps": 7, "schedule": schedule, **changes})


def plain(chosen: Scenario) -> dict[str, Tensor]:
    """The method with a module's worth of tensors for each replica, ``backward()``, AdamW, and SGD by torch."""
    task = build_task(chosen)
    replicas, shards = chosen.mesh.replicas, chosen.mesh.shards
    anchor = {name: x.clone().requires_grad_() for name, x in task.initial().items()}
    outer = torch.optim.SGD(anchor.values(), lr=0.7, momentum=0.9, nesterov=True)
    copies = [{name: x.detach().clone().requires_grad_() for name, x in anchor.items()} for _ in range(replicas)]
    rule = chosen.optimizer
    assert isinstance(rule, AdamW)
    inner = [torch.optim.AdamW(copy.values(), rule.lr, rule.betas, rule.eps, weight_decay=0) for copy in copies]
    for step in range(1, chosen.steps + 1):
        for place, (copy, optimizer) in enumerate(zip(copies, inner, strict=True)):
            optimizer.zero_grad()
            for shard in range(shards):
                loss: Tensor = task.loss(copy, task.batch(place * shards + shard, step)) / shards
                loss.backward()
            optimizer.step()
        if step % EVERY == 0:
            for name, x in anchor.items():
                x.grad = torch.stack([x.detach() - copy[name].detach() for copy in copies]).mean(0)
            outer.step()
            with torch.no_grad():
                for copy in copies:
                    for name, x in copy.items():
                        x.copy_(anchor[name])
    return {name: torch.stack([copy[name].detach() for copy in copies]).mean(0) for name in anchor}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", [(1, 1), (2, 1), (3, 2)], ids=str)
def test_training_matches_the_reference_loop(mesh: tuple[int, int], engine: str) -> None:
    chosen = diloco(mesh, engine={"name": engine})
    close(Trained(chosen).params, plain(chosen))


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(4, 1), (2, 2)], ids=str)
def test_averaging_after_every_sgd_step_equals_synchronous_training(mesh: tuple[int, int]) -> None:
    sgd = {"name": "sgd", "lr": 0.05}
    local = diloco(mesh, 1, {"name": "sgd", "lr": 1.0}, optimizer=sgd)
    close(Trained(local).params, Trained(scenario(mesh, workload=TEACHER, steps=7, optimizer=sgd)).params)


@pytest.mark.slow
def test_replicas_send_nothing_before_the_first_sync() -> None:
    apart = Trained(diloco((3, 2), every=8))
    assert {axis for _, _, axis, *_ in rows(apart)} == {"shards"}


@pytest.mark.slow
@pytest.mark.parametrize(("wire", "size"), [("fp64", 8), ("bf16", 2)])
@pytest.mark.parametrize("mesh", [(3, 1), (2, 2)], ids=str)
def test_each_sync_sends_one_all_reduce_of_the_model(mesh: tuple[int, int], wire: str, size: int) -> None:
    trained = Trained(diloco(mesh, wire={"grads": wire}))
    replicas, shards = mesh
    shapes = [x.shape for x in trained.params.values()]
    # what each shard holds of a parameter is padded to equal rows; a ring sends 2 (n - 1) / n of it, n of them
    held = sum(ceil(shape[0] / shards) * prod(shape[1:]) for shape in shapes)
    for step in range(1, 8):
        sent = sum(count for (at, _, axis, *_), count in rows(trained).items() if at == step and axis == "replicas")
        assert sent == (2 * (replicas - 1) * held * size * shards if step % EVERY == 0 else 0)


@pytest.mark.slow
def test_parameters_are_bitwise_stable_after_a_sync_at_negligible_lr() -> None:
    """To the bit, although three replicas cannot be averaged so: the parameters are what the outer step made."""
    met = Trained(diloco((3, 1), steps=EVERY, dtype="float32"))
    going_on = Trained(diloco((3, 1), steps=EVERY + 1, dtype="float32", optimizer={"name": "adamw", "lr": 1e-30}))
    frozen = Trained(diloco((3, 1), steps=EVERY, dtype="float32", optimizer={"name": "adamw", "lr": 1e-30}))
    assert all(torch.equal(x, frozen.params[name]) for name, x in going_on.params.items())
    assert met.params.keys() == frozen.params.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    "outer",
    [{"name": "sgd", "lr": 1.0}, {"name": "muon", "lr": 0.05}, {"name": "dion", "lr": 0.05, "rank": 2}],
    ids=lambda outer: outer["name"],
)
def test_loss_decreases_with_each_outer_optimizer(outer: dict[str, Any]) -> None:
    """Dion brings replicas together by factors of their changes: fewer bytes, and it still goes downhill."""
    trained = Trained(diloco((4, 1), outer=outer, steps=12))
    assert trained.reports[-1]["train_loss"] < 0.95 * trained.reports[0]["train_loss"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", [{"name": "powersgd", "rank": 2}, {"name": "error_feedback"}], ids=lambda m: m["name"]
)
def test_compressed_sync_sends_fewer_bytes_and_still_trains(method: dict[str, Any]) -> None:
    plainly, compressed = (
        Trained(diloco((4, 1), steps=12, **more)) for more in ({}, {"compression": {"replicas": method}})
    )
    assert sum(rows(compressed).values()) < 0.8 * sum(rows(plainly).values())
    assert compressed.reports[-1]["train_loss"] < 0.95 * compressed.reports[0]["train_loss"]


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_resuming_is_exact(engine: str) -> None:
    resumes_to_the_same_bits(half_done(schedule={"name": "diloco", "every": 2}, engine={"name": engine}))


@pytest.mark.slow
@pytest.mark.cover(0)
def test_ray_equals_inline(cluster: None) -> None:
    inline = Trained(diloco((4, 1), dtype="float32"))
    for actors in (1, 2, 4):
        spread = Trained(diloco((4, 1), dtype="float32", engine={"name": "ray", "actors": actors}))
        assert spread.ops == inline.ops
        assert all(torch.equal(x, spread.params[name]) for name, x in inline.params.items())


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(2, 1), (2, 2)], ids=str)
def test_plan_matches_the_ops_of_the_run(mesh: tuple[int, int]) -> None:
    chosen = diloco(mesh, workload=GPT)
    assert list(plan(chosen).ops) == Trained(chosen).ops


@pytest.mark.slow
def test_plan_skips_repeated_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 500: the first two and the last two. A rule that reads its counter (here to average buffers) is followed."""
    carried_out = []
    step = LockstepBlock.launch
    monkeypatch.setattr(
        LockstepBlock, "launch", lambda block, number: carried_out.append(number) or step(block, number)
    )
    planned = plan(diloco((2, 2), 500, steps=500))
    assert carried_out == [1, 2, 499, 500]
    assert planned.steps == 500
    carried_out.clear()
    plan(diloco((2, 2), 5, steps=5, optimizer={"name": "dion", "lr": 0.1, "rank": 2, "average_buffers_every": 3}))
    assert carried_out == [1, 2, 3, 4, 5]


@pytest.mark.slow
def test_plan_notes_a_step_count_that_ends_between_syncs() -> None:
    for steps, every in ((1, 3), (4, 3), (3, 3)):
        lines = plan(diloco((2, 1), every, steps=steps)).notes
        assert [f"--set steps={every}" in line for line in lines] == [True] * (steps != every)


@pytest.mark.slow
def test_demo_scales_updates_by_the_outer_learning_rate() -> None:
    """By none at all, nothing would ever move."""
    trained = Trained(diloco((2, 1), steps=EVERY, compression={"replicas": {"name": "demo"}}))
    initial = build_task(diloco((2, 1))).initial()
    assert not any(torch.equal(x, initial[name]) for name, x in trained.params.items())


def test_an_outer_optimizer_may_be_set_key_by_key() -> None:
    plainly = diloco((2, 1))
    slower = override(plainly, {"schedule.outer.lr": 0.5}).schedule
    assert (
        slower
        == override(scenario((2, 1)), {"schedule": "diloco", "schedule.every": 3, "schedule.outer.lr": 0.5}).schedule
    )
    assert isinstance(slower, DiLoCo)
    assert slower.outer == SGD(lr=0.5, momentum=0.9, nesterov=True)
    other = override(plainly, {"schedule.outer": "muon", "schedule.outer.lr": 0.02}).schedule
    assert isinstance(other, DiLoCo)
    assert other.outer == Muon(lr=0.02, auxiliary=SGD(lr=0.7, momentum=0.9, nesterov=True))


def test_plan_includes_outer_compression_time() -> None:
    planned = plan(diloco((2, 1), 1, steps=1, compression={"replicas": {"name": "powersgd", "rank": 2}}))
    assert planned.compressing >= planned.busy["outer_sync"] > 0
