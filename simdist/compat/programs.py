"""Adapters that run the legacy base classes ``LockstepProgram`` and ``IrregularProgram`` on :class:`Program`."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import wraps
from typing import Any, cast

from torch import Tensor

from simdist.errors import ProgramError
from simdist.program.objective import MicroBatch, Objective, RngKey
from simdist.program.program import Program, Report
from simdist.program.requests import Wave
from simdist.program.suspend import issue_wave
from simdist.program.worker import Gradients, Worker, WorkerOps

Loss = Callable[[dict[str, Tensor], Any], Tensor]


class LegacyOps:
    """Wrapper for ``worker.ops`` that also accepts the legacy signatures of ``gradients`` and ``evaluate``.

    These are ``gradients(loss, params, batch)`` and ``evaluate(loss, params, batches)``. The current forms work too,
    because an old program may pass its worker to a built-in one.
    """

    #: Makes ``Layout.shard`` return stacks.
    shards_to_stacks = True

    def __init__(self, ops: WorkerOps) -> None:
        self._ops = ops

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ops, name)

    def alone(self) -> LegacyOps:
        return LegacyOps(self._ops.alone())

    def gradients(self, loss: Loss | Objective, params: dict[str, Tensor], batch: Any) -> Gradients:
        if isinstance(loss, Objective):
            return self._ops.gradients(loss, params, batch)
        objective = Objective(
            run=lambda values, buffers, micro: (loss(values, micro.data), buffers),
            batches=lambda worker: [MicroBatch(batch(worker), RngKey(worker, 1))],
        )
        return self._ops.gradients(objective, params, {})

    def evaluate(self, loss: Any, params: dict[str, Tensor], batches: Any, *rest: Any) -> Tensor:
        if rest:
            return self._ops.evaluate(loss, params, batches, *rest)
        return self._ops.evaluate(lambda values, buffers, batch: loss(values, batch), params, {}, batches).mean(-1)


def _adapt_worker(worker: Worker) -> Worker:
    if hasattr(worker.ops, "shards_to_stacks"):
        return worker
    return replace(worker, ops=cast(WorkerOps, LegacyOps(worker.ops)))


def _adapt_method(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def adapted(self: Program, worker: Worker, *args: Any, **kwargs: Any) -> Any:
        return method(self, _adapt_worker(worker), *args, **kwargs)

    return adapted


class LockstepProgram(Program):
    """Legacy base class for programs whose workers all issue the same operations; superseded by :class:`Program`."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for name in ("start", "step", "parameters"):
            if inspect.iscoroutinefunction(method := getattr(cls, name)):
                setattr(cls, name, _adapt_method(method))


@dataclass
class _MainLoop:
    """A legacy program's running ``main`` coroutine, with its pending requests, unreported metrics and result."""

    coroutine: Coroutine[Any, Any, dict[str, Tensor] | None]
    wave: Wave | None = None
    rows: deque[Report] = field(default_factory=deque)
    result: dict[str, Tensor] | None = None

    def advance(self, worker: Worker, answers: tuple[Any, ...] | None) -> None:
        try:
            self.wave = self.coroutine.send(answers)
        except StopIteration as stop:
            self.wave, self.result = None, stop.value
        self.rows.extend(row for row in worker.observations if "train_loss" in row)
        worker.observations[:] = [row for row in worker.observations if "train_loss" not in row]


class IrregularProgram(ABC):
    """Legacy base class for programs written as one ``main`` coroutine per worker.

    They cannot be checkpointed, because their state is in local variables.
    """

    @abstractmethod
    async def main(self, worker: Worker) -> dict[str, Tensor] | None:
        """Run one worker to the end; the worker that holds the final parameters returns them.

        ``worker.observe(step=..., train_loss=...)`` records a row of ``steps.parquet``.
        """


class MainLoopProgram(Program):
    """Adapter that runs an :class:`IrregularProgram` in steps, ending one whenever it logs a training loss."""

    def __init__(self, program: IrregularProgram) -> None:
        self._program = program
        self._loops: dict[int | None, _MainLoop] = {}

    async def start(self, worker: Worker) -> None:
        self._loops.pop(worker.index, None)

    async def step(self, worker: Worker, state: None, step: int) -> tuple[None, Report]:
        if step == 1:
            self._loops[worker.index] = _MainLoop(self._program.main(_adapt_worker(worker)))
            self._loops[worker.index].advance(worker, None)
        if (loop := self._loops.get(worker.index)) is None:
            raise ProgramError("an IrregularProgram cannot resume from a checkpoint; run the scenario again")
        while not loop.rows and loop.wave is not None:
            loop.advance(worker, await issue_wave(loop.wave))
        # Empty reports skip the steps for which this worker recorded no row.
        if not loop.rows or int(loop.rows[0]["step"]) > step:
            return None, {}
        return None, {key: value for key, value in loop.rows.popleft().items() if key != "step"}

    def over(self, worker: Worker, state: None, step: int, steps: int) -> bool:
        loop = self._loops.get(worker.index)
        return loop is not None and loop.wave is None and not loop.rows

    async def parameters(self, worker: Worker, state: None) -> dict[str, Tensor] | None:
        return self._loops[worker.index].result


def adapt_program(program: Program | IrregularProgram) -> Program:
    """Wrap a legacy :class:`IrregularProgram` so that engines can run it; return other programs unchanged."""
    return MainLoopProgram(program) if isinstance(program, IrregularProgram) else program
