"""What an engine runs: a program says what a worker holds, and how a step changes that."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from torch import Tensor

from simdist.program.state_serialization import tensors_of
from simdist.program.worker import Worker

Report = dict[str, Any]


class Program(ABC):
    """What each worker of a run does.

    Between two steps a worker is its state and nothing else: that is where checkpoints fall. Whether all workers ask
    for the same, and whether it matters to them when something arrives, is said by the schedule
    (:class:`simdist.schedules.schedule.Schedule`); what follows from that is the engines' matter.
    """

    @abstractmethod
    async def start(self, worker: Worker) -> Any:
        """Return the worker's state before the first step; nothing that is booked may travel here."""

    @abstractmethod
    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        """Run the worker's step ``step`` (from 1) and return the new state and the numbers to report.

        Columns of ``steps.parquet`` get the mean of what workers report for a step. Where programs depend on time,
        steps are those of the one worker that reports anything.
        """

    @abstractmethod
    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        """Return the full parameters of the model as this state has them, by measurements only; None: others do."""

    def over(self, worker: Worker, state: Any, step: int, steps: int) -> bool:
        """Return whether a worker is done after its step ``step``; asked only where workers may differ.

        Args:
            steps: of the run.
        """
        return step >= steps

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        """Return the bytes that one worker holds between steps, by what they are, for plans.

        Here all of its state under one name. ``state`` is a single worker's, not a cohort's.
        """
        return {"state": float(sum(worker.ops.own_bytes(x) for x in tensors_of(state)))}
