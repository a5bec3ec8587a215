"""Base class for worker programs, which define a worker's state and its training step."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from simdist.program.state_serialization import iter_tensors
from simdist.program.worker import Worker

Report = dict[str, Any]


@dataclass
class Donation:
    """An engine's permission to overwrite the states that it passes to one step; ``used`` records that it happened."""

    used: bool = False


class Program(ABC):
    """The code that every worker executes during a run.

    Between steps a worker is fully described by its state value, so checkpoints are taken there. The
    :class:`simdist.schedules.schedule.Schedule` declares whether all workers issue the same operations and whether
    results depend on timing; the engine chooses how to execute the program from those flags.
    """

    #: Whether :meth:`parameters` itself recomputes the batch norm statistics for ``evaluation.swa``.
    recomputes_norms: ClassVar[bool] = False

    @abstractmethod
    async def start(self, worker: Worker) -> Any:
        """Return the worker's initial state. This runs before step 1, so it may not communicate or take time."""

    @abstractmethod
    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        """Run step ``step`` (starting at 1) and return the new state and the metrics to report.

        Each column of ``steps.parquet`` is the mean of the values that the workers report for a step. If values
        depend on message timing, as with an asynchronous server, only one worker reports; each report is one row.
        """

    @abstractmethod
    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        """Return the full model parameters, or None if another worker provides them.

        A program that updates model buffers includes them too, so that they are part of the final model. The tensors
        of a further model are named ``<model>/<name>``, and are saved in a file of their own.
        Only diagnostic transfers, which cost no bytes or time, may be used to gather the parameters.
        """

    def accept_donation(self, donation: Donation | None, step: int) -> None:  # noqa: B027 - optional
        """Learn whether ``step`` may update the workers' states in place. By default a program never does."""

    def select_final_group(self, worker: Worker) -> Worker:
        """Return ``worker`` restricted to the workers for which :meth:`parameters` returns the model."""
        return worker

    def over(self, worker: Worker, state: Any, step: int, steps: int) -> bool:
        """Return whether the worker is finished after step ``step``.

        Only called for schedules whose workers do not all issue the same operations.

        Args:
            steps: Total number of steps in the run.
        """
        return step >= steps

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        """Return the bytes that a worker keeps between steps, by category, for dry-run estimates.

        The default reports the whole state as one category. ``state`` belongs to a single worker, never to several
        stacked workers.
        """
        return {"state": float(sum(worker.ops.own_bytes(x) for x in iter_tensors(state)))}


class ProgramWrapper(Program):
    """Base class for programs that pass their calls on to another one. By default they keep a :class:`Donation`."""

    _program: Program

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        """Return the program that ``worker`` runs, and the worker as that program sees it."""
        return self._program, worker

    async def start(self, worker: Worker) -> Any:
        program, worker = self._enter(worker)
        return await program.start(worker)

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        program, worker = self._enter(worker)
        return await program.step(worker, state, step)

    def over(self, worker: Worker, state: Any, step: int, steps: int) -> bool:
        program, worker = self._enter(worker)
        return program.over(worker, state, step, steps)

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        program, worker = self._enter(worker)
        return program.held(worker, state)

    def select_final_group(self, worker: Worker) -> Worker:
        program, worker = self._enter(worker)
        return program.select_final_group(worker)
