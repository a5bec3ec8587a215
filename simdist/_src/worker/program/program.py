"""Base class for worker programs, which define a worker's state and its training step."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from simdist._src.worker.program.state_serialization import iter_tensors
from simdist._src.worker.program.worker import Worker

Report = dict[str, Any]


@dataclass
class Donation:
    """Permission for one training step to overwrite its input state tensors in place; ``used`` is set if it did."""

    used: bool = False


class Program(ABC):
    """The training loop that every worker executes during a run.

    A checkpoint saves the state that :meth:`step` returns, so that state must fully describe the worker. The run's
    :class:`simdist._src.training.schedules.schedule.Schedule` declares whether all workers issue the same operations
    and whether results depend on timing. The engine uses these declarations to choose how to execute the loop.
    """

    #: Whether :meth:`parameters` itself recomputes the batch norm statistics for ``evaluation.swa``.
    recomputes_norms: ClassVar[bool] = False

    @abstractmethod
    async def start(self, worker: Worker) -> Any:
        """Return the worker's initial state. This runs before step 1, so it may not communicate or take time."""

    @abstractmethod
    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        """Run step ``step`` (starting at 1) and return the new state and the metrics to report.

        Each column of ``steps.parquet`` is the mean of the values that the workers report for a step. If results depend
        on message timing, each non-empty report becomes a row of its own instead. In that case, return metrics on one
        worker of your choice, such as the parameter server, and ``{}`` on the others.
        """

    @abstractmethod
    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        """Return the full model parameters, or None if another worker provides them.

        Include any model buffers that training updates, so that they are part of the final model. If the run trains
        several models, name each extra model's tensors ``<model>/<name>`` to save them in a separate file. Gather only
        with collectives that cost no simulated bytes or time. ``worker.mesh.measuring()`` returns a mesh for that.
        """

    def accept_donation(self, donation: Donation | None, step: int) -> None:  # noqa: B027 - optional
        """Optional hook. Unless it is None, ``donation`` permits ``step`` to update the workers' states in place."""

    def select_final_group(self, worker: Worker) -> Worker:
        """Return ``worker`` with its process groups narrowed to the ranks that hold the model at the end of training.

        By default that is all ranks. With a parameter server, for example, it is only the server.
        """
        return worker

    def over(self, worker: Worker, state: Any, step: int, steps: int) -> bool:
        """Return whether the worker is finished after step ``step`` of a training run with ``steps`` steps in total.

        It is only called for training methods whose workers do not all issue the same operations.
        """
        return step >= steps

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        """Return the bytes that a worker keeps between steps, by category, for dry-run estimates.

        The default reports the whole state as one category. ``state`` is one worker's, never batched over workers.
        """
        return {"state": float(sum(worker.ops.own_bytes(x) for x in iter_tensors(state)))}


class ProgramWrapper(Program):
    """Base class for wrappers that delegate to a :class:`Program`, the training loop that each rank runs.

    :meth:`accept_donation`, which permits in-place state updates, is not delegated. A subclass must do that itself.
    """

    _program: Program

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        """Return the training loop to delegate to, and the worker to pass to it.

        A subclass may return a modified copy of ``worker``, such as one that sees only its own pipeline stage.
        """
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
