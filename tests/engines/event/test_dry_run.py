"""A dry run shares uniform calls between workers and steps, and still logs what each worker would request."""

from __future__ import annotations

from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

from simdist._src.base.errors import DeadlockError
from simdist._src.engines.dry_run import MetaOps
from simdist._src.engines.event.shared_calls import SharedCalls
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.runs.scenario import Scenario
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import Schedule
from simdist._src.worker.program.program import Program, Report
from simdist.program import Worker, together
from simdist.program.offers import uniform


def scenario(schedule: Any, replicas: int = 4, shards: int = 1, **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": 4,
            "workload": {"name": "teacher", "rows": 6, "columns": 4, "matrices": 1},
            "optimizer": {"name": "adamw", "lr": 0.05},
            "mesh": {"replicas": replicas, "shards": shards},
            "schedule": schedule,
            "network": {"bandwidth": "1Mbit/s", "latency": "1ms"},
            "compute": {"device": "custom", "peak_flops": 1e5, "mfu": 1.0, "speeds": {1: 0.3}},
            **changes,
        }
    )


def list_requests(estimate: RunEstimate) -> list[Any]:
    log: Any = estimate.recording
    return [[log.waves[wave] for wave in waves] for waves in log.wave_indices]


class Uneven(Schedule):
    """A schedule whose uniform calls differ between workers or steps in the way that ``case`` names."""

    name: str = "uneven"
    case: str
    uniform: ClassVar[bool] = False

    def kind(self, step: int) -> int:
        return step if self.case == "step" else 0

    def program(self, job: Job) -> Program:
        return UnevenProgram(self.case)


class UnevenProgram(Program):
    def __init__(self, case: str) -> None:
        self.case = case

    async def start(self, worker: Worker) -> Tensor:
        return torch.tensor(worker.index if self.case == "value" else 0)

    async def step(self, worker: Worker, state: Tensor, step: int) -> tuple[Tensor, Report]:
        assert worker.index is not None
        if self.case == "deadlock":
            await worker.receive(worker.index ^ 1, tag="")
        call = self.work(worker, state, torch.empty(1 + worker.index * (self.case == "shape"), device="meta"), step)
        if self.case == "together":
            await together(call, worker.send(worker.index ^ 1, state, wait=False))
        else:
            await call
        return state + 1, {}

    @uniform
    async def work(self, worker: Worker, count: Tensor, x: Tensor, step: int) -> None:
        amount = len(x)
        if self.case == "index":
            amount += worker.index == 2
        elif self.case == "caught":
            try:
                amount += [3, 5, 7, 9][worker.mesh.replicas.index or 0]
            except Exception:
                amount += 1
        elif self.case in ("value", "step"):
            amount += int(count) if self.case == "value" else step
        elif self.case == "message":
            await worker.send(0, x, wait=False)
        await worker.compute(amount)
        await worker.compute(2 * amount)

    async def parameters(self, worker: Worker, state: Tensor) -> None:
        return None


SCENARIOS = {
    "ring": scenario({"name": "gossip", "every": 2}, 3, 2, optimizer={"name": "muon_bp", "lr": 0.1, "period": 2}),
    "star": scenario({"name": "gossip", "graph": "star", "order": "adapt_combine"}, evaluation={"ema": 0.9}),
    "noloco": scenario({"name": "noloco", "every": 2}, 5, compression={"replicas": {"name": "error_feedback"}}),
    **{case: scenario(Uneven(case=case)) for case in ("index", "caught", "value", "step", "shape", "message")},
    "together": scenario(Uneven(case="together")),
}


@pytest.mark.slow
@pytest.mark.cover(9)
@pytest.mark.parametrize("name", SCENARIOS)
def test_sharing_does_not_change_the_estimate(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shared = plan(SCENARIOS[name])
    monkeypatch.setattr(SharedCalls, "call", lambda self, call: None)
    separate = plan(SCENARIOS[name])
    assert list_requests(shared) == list_requests(separate)
    assert shared.to_dict() == separate.to_dict()


@pytest.mark.parametrize("schedule", [{"name": "gossip"}, {"name": "noloco", "every": 4}], ids=["gossip", "noloco"])
def test_passes_do_not_grow_with_workers_or_steps(schedule: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    passes, gradients = [], MetaOps.gradients

    def count(*args: Any) -> Any:
        passes.append(1)
        return gradients(*args)

    monkeypatch.setattr(MetaOps, "gradients", count)
    plan(scenario(schedule, 2))
    few = len(passes)
    plan(scenario(schedule, 20, steps=7))
    assert 0 < len(passes) - few == few <= 2


def test_a_deadlock_is_reported() -> None:
    with pytest.raises(DeadlockError, match="worker 2 waits for a message from worker 3"):
        plan(scenario(Uneven(case="deadlock")))
