"""Passes that gather, use and free one FSDP unit at a time, so that no worker holds the whole model.

The model runs in a thread, which pauses when it needs a parameter that is not gathered. The worker issues the same
collectives as with a whole model, and each all-gather lets the thread continue. Only one of the two runs at a time.

A model may need a unit out of turn, for example for a weight penalty. Before each reduction, the workers therefore
agree on any unit that one of them is waiting for. They gather it with the same encoding, and do not record that.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist._src.models.paging import Pager, StreamingError, raise_pass_error
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.pass_threads import PassThread, ThreadSettings
from simdist._src.training.parallelism.unit_layout import Piece, UnitLayout
from simdist._src.worker.program import Worker
from simdist._src.worker.program.loss_scaler import LossScaler
from simdist._src.worker.program.objective import MicroBatch, MicroBatchResult, Objective
from simdist._src.worker.program.offers import choose_unit
from simdist._src.worker.program.program import Donation, Program, ProgramWrapper
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC


class _Abandoned(BaseException):
    """Unwinds a paused thread whose result is no longer needed."""


class UnitStream:
    """One call of a model on parameters that arrive unit by unit. Use it as a context manager, which ends the call.

    Args:
        local: This rank's parameter shards, by name.
        run: The call, which takes the ``params`` for the task.
        is_training: Whether the all-gathers use the encoding ``wire.params``.
        scaler: The scaler of the call's loss, if any.
    """

    def __init__(
        self,
        job: Job,
        layout: Layout,
        worker: Worker,
        local: Values,
        run: Callable[[Values], Any],
        is_training: bool = False,
        scaler: LossScaler | None = None,
    ) -> None:
        self._result: Any = None
        self._job = job
        self._layout = layout
        self._worker = worker
        self._local = local
        self._scaler = scaler
        self._indices = {piece.name: index for index, unit in enumerate(layout.units) for piece in unit.pieces}
        self._encoded = {unit for segment in layout.passes.forward for unit in segment.gathers if is_training}
        self._gathered: Values = {}
        self._gradients: Values = {}
        #: The parameter for which the thread is waiting, or None if it has ended.
        self._wanted: str | None = None
        self._error: BaseException | None = None
        self._is_abandoned = False
        self._resumed = threading.Semaphore(0)
        self._paused = threading.Semaphore(0)
        self._like = job.precision.computing(next(iter(local.values())).new_empty(0))
        self._pager: Pager
        self._run = run

    def __enter__(self) -> UnitStream:
        call = partial(self._call_model, self._run, ThreadSettings(self._like.device))
        self._thread = PassThread.start(self._job.task, call)
        with ExitStack() as on_error:
            on_error.callback(self.__exit__)
            self._resume()
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_abandoned = True
        self._resumed.release()
        self._thread.release(self._job.task)
        # The pager refers back to this object, so only the garbage collector would free these.
        self._gathered.clear()
        self._local = {}
        del self._run
        # Its traceback closes a cycle through autograd's graph, which the collector cannot see.
        self._error = None

    async def gather(self, unit: UnitLayout) -> None:
        """All-gather ``unit``, and let the model run until it needs another."""
        # As with a whole model, a unit that the schedule never calls is not encoded.
        sender = self._worker.labelled("param_gather" if unit in self._encoded else DIAGNOSTIC, unit.name, "params")
        full = await self._layout.gather(unit, self._local, sender)
        self._gathered |= {name: self._job.precision.computing(x) for name, x in full.items()}
        del full
        if self._wanted in self._gathered:
            self._resume()

    def free(self, unit: UnitLayout) -> None:
        """Drop the full parameters of ``unit``."""
        for piece in unit.pieces:
            self._gathered.pop(piece.name, None)
        self._pager.retain(self._gathered)

    async def take_gradients(self, unit: UnitLayout) -> Values:
        """Let the model run until the gradients of ``unit`` are complete, and return them. Unused ones are zero."""
        pieces = [piece for buffer in unit.buffers for piece in buffer]
        await self._run_until(partial(self._has_gradients, pieces))
        gradients = {}
        for piece in pieces:
            grad = self._gradients.pop(piece.name, None)
            grad = self._like.new_zeros(piece.full_shape) if grad is None else grad
            grad = grad if self._scaler is None else self._scaler.unscale(grad)
            gradients[piece.name] = grad.to(self._job.precision.reduce or grad.dtype)
        return gradients

    async def finish(self) -> Any:
        """Let the call run to its end, and return its result. Raise StreamingError if a gradient came too late."""
        await self._run_until(lambda: False)
        for name in self._gradients:
            raise StreamingError(f"the gradient of {name!r} was computed after its reduction")
        return self._result

    def adapt(self, objective: Objective) -> Objective:
        """Return a copy of ``objective`` that leaves its gradients with this stream, and returns meta tensors."""

        def differentiate(
            params: Values, buffers: Values, micro: MicroBatch, part: Callable[[Tensor], Tensor]
        ) -> MicroBatchResult:
            loss, after = objective.run(params, buffers, micro)
            loss = part(loss)
            torch.autograd.backward(loss)
            return MicroBatchResult(loss.detach(), self._pager.reached, after)

        return objective.override(differentiate=objective.differentiate or differentiate, trained=frozenset())

    def _has_gradients(self, pieces: Iterable[Piece]) -> bool:
        pager = self._pager
        # Once backward has begun, a parameter that forward has not used will get no gradient.
        return bool(pager.reached) and all(p.name in pager.reached or p.name not in pager.used for p in pieces)

    async def _run_until(self, is_done: Callable[[], bool]) -> None:
        while (index := await choose_unit(None if is_done() else self._indices.get(self._wanted or ""))) is not None:
            await self.gather(self._layout.units[index])
            self.free(self._layout.units[index])

    def _resume(self) -> None:
        self._resumed.release()
        self._paused.acquire()
        if self._error is not None:
            raise_pass_error(self._error)

    def _call_model(self, run: Callable[[Values], Any], settings: ThreadSettings) -> None:
        self._resumed.acquire()
        like = self._like
        try:
            with ExitStack() as context:
                settings.apply(context)
                paging = self._job.task.page_params(self._fetch, self._gradients.__setitem__, like.dtype, like.device)
                self._pager, params = context.enter_context(paging)
                self._result = run(params)
        except BaseException as error:  # the worker raises it
            self._error = error
        self._wanted = None
        self._paused.release()

    def _fetch(self, name: str) -> Tensor:
        if name not in self._gathered and not self._is_abandoned:
            self._wanted = name
            self._paused.release()
            self._resumed.acquire()
        if self._is_abandoned:
            raise _Abandoned
        return self._gathered[name]


class ShardedModelProgram(ProgramWrapper):
    """Wraps a program whose :meth:`parameters` returns shards, so that engines can gather one tensor at a time."""

    def __init__(self, program: Program, layout: Layout) -> None:
        self._program = program
        self._layout = layout

    def accept_donation(self, donation: Donation | None, step: int) -> None:
        self._program.accept_donation(donation, step)

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Any] | None:
        model: dict[str, Any] = await self._program.parameters(worker, state) or {}
        pieces = self._layout.pieces
        sender = worker.labelled(DIAGNOSTIC, "params", "params")
        # The tensors of further models are named <model>/<name>.
        owners = {key: pieces.get(key) or pieces.get(key.partition("/")[2]) for key in model}
        gather = self._layout.gather_piece
        return model | {key: partial(gather, piece, model[key], sender) for key, piece in owners.items() if piece}
