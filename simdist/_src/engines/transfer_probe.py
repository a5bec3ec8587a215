"""A dry run that finds the labels of a program's transfers, and thus the codecs that it uses.

Gradients are placeholders, each collective is answered as if all ranks had sent the same tensor, and nothing is encoded
or timed. The tensors may be real, so programs that read values or depend on the order of arrival are supported too.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Hashable, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import SleepOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.engines.codec_selection import COLLECTIVES
from simdist._src.engines.collective_ops import collective_output_shape
from simdist._src.engines.dry_run import MetaGradients, MetaOps, MetaRandomMode, make_meta_worker
from simdist._src.engines.event.shared_calls import SharedCalls
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.objective import Objective, Params, ValidationFn
from simdist._src.worker.program.offers import UniformCall
from simdist._src.worker.program.program import Program
from simdist._src.worker.program.requests import Collective, Message, Offer, Receive, Reduce, Request, Send, Sleep
from simdist._src.worker.program.transfer_labels import Label

#: Ends the polling of a worker whose peers have run their last probed step.
_TIMEOUTS_PER_STEP = 16


class Transfer(NamedTuple):
    """The label of a collective or of a point-to-point message."""

    label: Label
    collective: bool


class PlaceholderOps(MetaOps):
    """Local operations that replace gradients by noise and losses by ones, without any data."""

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> MetaGradients:
        dtype = objective.accumulation_dtype
        gradients = {
            name: torch.randn(x.shape, device=x.device if x.is_meta else "cpu").to(x.device, dtype or x.dtype)
            for name, x in params.items()
            if objective.requires_grad(name)
        }
        return MetaGradients(gradients, buffers, len(objective.tracked_params), next(iter(params.values())).device)

    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        return next(iter(params.values())).new_ones(max(1, len(batches)))

    def with_batches_of(self, index: int) -> PlaceholderOps:
        return self


class TransferProbe:
    """Runs some steps of a program for the labels of its transfers.

    Args:
        steps: The steps that each worker runs, in ascending order.
        total_steps: The length of the real run.
        step_kind: For a model on the meta device, see :class:`SharedCalls`. None for a model with real tensors.
    """

    def __init__(
        self, program: Program, steps: Sequence[int], total_steps: int, step_kind: Callable[[int], Hashable] | None
    ) -> None:
        self._program = program
        self._steps = steps
        self._total_steps = total_steps
        self._mode = MetaRandomMode()
        self._shared = None
        if step_kind is not None:
            self._shared = SharedCalls(EventLog(0), lambda x: (SleepOp(0), self._answer(x)), self._mode, step_kind)
        self.block_results: dict[Hashable, Any] | None = None if step_kind is None else {}
        self._transfers: list[Transfer] = []
        self._inboxes: dict[int, list[Message]] = defaultdict(list)
        self._waiting: dict[int, Receive] = {}
        self._ready = deque[int]()
        self._timeouts = Counter[int]()
        self._now = 0.0

    def iter_transfers(self, mesh: MeshShape, workers: range, seed: int) -> Generator[Transfer]:
        """Yield each counted transfer of ``workers``. They run only as far as the caller reads."""
        running = {index: self._drive(mesh, index, seed) for index in workers}
        self._ready.extend(workers)
        try:
            while self._ready or self._expire_timeout():
                index = self._ready.popleft()
                for _ in running[index]:
                    yield from (transfer for transfer in self._transfers if not transfer.label.free)
                    self._transfers.clear()
                    if index in self._waiting:
                        break
        finally:
            for worker in running.values():
                worker.close()

    async def _run_steps(self, worker: Worker) -> None:
        state = await self._program.start(worker)
        for step in self._steps:
            if self._program.over(worker, state, step - 1, self._total_steps):
                return
            state, _ = await self._program.step(worker, state, step)

    def _drive(self, mesh: MeshShape, index: int, seed: int) -> Generator[None]:
        """Answer the requests of one worker, and pause after each wave and while it waits for a message."""
        worker = replace(make_meta_worker(mesh, index, seed), ops=PlaceholderOps(index, self.block_results))
        worker.ops.offers_uniform_calls = self._shared is not None
        answers: tuple[Any, ...] | None = None
        with closing(self._run_steps(worker)) as coroutine, suppress(StopIteration):
            while True:
                with nullcontext() if self._shared is None else self._mode:
                    wave = coroutine.send(answers)
                if isinstance(wave, Offer):
                    shared = self._shared.call(wave) if self._shared and isinstance(wave, UniformCall) else None
                    answers = None if shared is None else (shared[1],)
                else:
                    results = [self._answer(request, index) for request in wave]
                    for item, request in enumerate(wave):
                        if isinstance(request, Receive):
                            results[item] = yield from self._receive(index, request)
                    answers = tuple(results)
                yield

    def _answer(self, request: Request, index: int = 0) -> Any:
        if isinstance(request, COLLECTIVES):
            self._transfers.append(Transfer(request.label, collective=True))
            return _mirror_collective(request)
        if isinstance(request, Send):
            self._transfers.append(Transfer(request.label, collective=False))
            message = Message(index, request.tag, request.tensor.detach().clone(), request.note)
            self._inboxes[request.to].append(message)
            if request.to in self._waiting and _matches(self._waiting[request.to], message):
                self._wake(request.to)
        elif isinstance(request, Sleep):
            self._now += request.seconds
            return self._now
        return None

    def _receive(self, index: int, request: Receive) -> Generator[None, None, Message | None]:
        inbox = self._inboxes[index]
        if not any(_matches(request, message) for message in inbox):
            self._waiting[index] = request
            yield
        return next((inbox.pop(item) for item, message in enumerate(inbox) if _matches(request, message)), None)

    def _wake(self, index: int) -> None:
        del self._waiting[index]
        self._ready.append(index)

    def _expire_timeout(self) -> bool:
        """End the oldest wait that has a timeout, and return whether there was one."""
        for index, request in self._waiting.items():
            if request.timeout is not None and self._timeouts[index] < _TIMEOUTS_PER_STEP * len(self._steps):
                self._timeouts[index] += 1
                self._now += request.timeout
                self._wake(index)
                return True
        return False


def _matches(request: Receive, message: Message) -> bool:
    return request.source in (None, message.source) and request.tag in (None, message.tag)


def _mirror_collective(request: Collective) -> Tensor:
    """Return a result of the right shape that consists of this rank's own values."""
    x: Tensor = request.tensor
    shape = collective_output_shape(request)
    if x.is_meta:
        return x.new_empty(shape)
    if isinstance(request, Reduce) and not request.mean:
        return x * request.axis.size
    for dim, size in enumerate(shape):
        x = torch.cat([x] * (size // x.shape[dim]), dim) if size > x.shape[dim] else x.narrow(dim, 0, size)
    return x.clone(memory_format=torch.contiguous_format)
