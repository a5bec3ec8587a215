"""Compute costs of optimizer updates, derived from the shapes of each worker's tensors."""

from __future__ import annotations

from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.engines.dry_run import META
from simdist._src.runs.scenario import EvaluationSettings
from simdist._src.worker.program.state_serialization import iter_tensors
from simdist.optimizers import Muon, Rule, Stack
from simdist.program import Worker
from simdist.workloads import Teacher
from tests.engines.test_dry_run import CPU, scenario, steps_of
from tests.training.optimizers.catalogue import CASES

#: torch's own optimizers are counted as they run
COUNTED = "torch"


@pytest.mark.slow
@pytest.mark.cover(18)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_an_update_reads_gradients_and_reads_and_writes_all_else(case: Any) -> None:
    rule: Rule = case.rule
    found = scenario((1, 4), optimizer=rule)
    (step,), state = steps_of(found, CPU, 1)
    computed = [op for wave in step for op in wave if isinstance(op, ComputeOp) and op.purpose == "optimizer"]
    passes = [op for op in computed if op.what == "update"]
    held = [x for x in iter_tensors(state.rules) if x.ndim]
    assert len(passes) == len(state.params)
    assert {op.method for op in computed} == {rule.name}, "so that measured seconds are found by its name"
    # three matrices on four shards: what fills a stack up is not counted
    one_kernel = 3 * bytes_of(state.params) + 2 * bytes_of(held)
    # Messages and norms end a kernel, and selections move more.
    assert 0 < sum(op.memory_bytes for op in passes) <= (1 if rule.elementwise else 4) * one_kernel
    assert sum(op.flops for op in computed) > 0
    assert sum(op.flops for op in passes) > 0 or COUNTED in rule.name


def test_what_a_worker_passes_over_does_not_grow_with_replicas() -> None:
    """Muon's owners deal matrices out, and a stack is filled up to a multiple of them."""
    moved = []
    for replicas in (1, 2, 16):
        found = scenario((replicas, 1), optimizer=Muon(lr=0.1), evaluation=EvaluationSettings(ema=0.9))
        (step,), _ = steps_of(found, META, 1)
        passes = [op for wave in step for op in wave if isinstance(op, ComputeOp) and op.what in ("update", "ema")]
        moved.append((sum(op.memory_bytes for op in passes), sum(op.flops for op in passes)))
    assert moved[1:] == [pytest.approx(moved[0])] * 2


@pytest.mark.parametrize("settings", [{"name": "muon_bp"}, {"name": "orth_dion", "rank": 2}], ids=str)
def test_work_on_own_rows_excludes_dummies(settings: dict[str, Any]) -> None:
    flops = []
    for matrices in (3, 4):  # three are padded
        workload = Teacher(rows=12, columns=7, matrices=matrices)
        (_, step), _ = steps_of(scenario((1, 4), optimizer={**settings, "lr": 0.1}, workload=workload), META, 2)
        flops.append(next(op.flops for wave in step for op in wave if getattr(op, "what", "") == "matmuls"))
    assert flops[0] == 3 / 4 * flops[1]


class Faulty(Rule):
    """Momentum with a fault: it writes to one of the things that it was given, or draws what nothing keys."""

    name: str = "faulty"
    fault: str
    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> tuple[Tensor]:
        return (torch.zeros_like(x),)

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, tuple[Tensor]]:
        given = {"parameters": x, "gradient": grad, "state": state[0]}
        if self.fault in given:
            given[self.fault].mul_(0.5)
        noise = torch.rand_like(x) if self.fault == "noise" else 0.0
        return x - lr * (state[0] + grad + noise), (state[0] + grad,)


@pytest.mark.parametrize("written_to", ["parameters", "gradient", "state"])
def test_builtin_optimizer_may_not_modify_its_inputs(written_to: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only users' classes receive copies."""
    monkeypatch.setattr(
        "simdist._src.training.optimizers.cost_accounting.isolate_inputs", lambda method, inputs: (inputs, inputs)
    )
    with pytest.raises(ProgramError, match=r"in place.*new tensors"):
        steps_of(scenario((1, 2), optimizer=Faulty(lr=0.1, fault=written_to)), CPU, 1)


def test_a_rule_that_draws_from_the_global_generator_is_refused() -> None:
    with pytest.raises(ProgramError, match=r"'faulty' .*global generator"):
        steps_of(scenario((1, 2), optimizer=Faulty(lr=0.1, fault="noise")), CPU, 1)
    steps_of(scenario((1, 2), optimizer=Faulty(lr=0.1, fault="none")), CPU, 1)


def bytes_of(tensors: Any) -> int:
    return sum(x.numel() * x.element_size() for x in tensors)
