"""The dry run of workers that are not in lockstep, which logs every worker's requests without computing values.

A collective's result has a shape that follows from the request, so workers wait only for messages. Whether the workers'
requests fit together is checked when the log is replayed on a clock.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Any, NamedTuple, TypeAlias

from torch import Tensor

from simdist._src.clock.communication.descriptors import SendOp
from simdist._src.clock.communication.event_log import EventLog, WorkerTurn
from simdist._src.engines.codec_selection import COLLECTIVES, WireCodecs, describe_local
from simdist._src.engines.dry_run import MetaDescriptors, MetaRandomMode, make_meta_worker
from simdist._src.engines.event.payloads import decode_message, describe_collective, describe_receive, encode_message
from simdist._src.engines.event.runner import ProgramSpec, WorkerRunner
from simdist._src.engines.event.shared_calls import SharedCalls
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.offers import UniformCall
from simdist._src.worker.program.repeats import RepeatOffer
from simdist._src.worker.program.requests import Message, Receive, Request, Send

#: The sender, receiver and tag of messages.
_Channel: TypeAlias = "tuple[int | None, int, str | None]"


class UnequalMessagesError(Exception):
    """Raised if a repeated iteration would have received another message than the iteration that it repeats."""


class _Exchange(NamedTuple):
    wave: int
    channel: _Channel
    message: Message
    is_sent: bool


class EventDryRun:
    """Runs all workers of a program whose results do not depend on timing, on meta tensors.

    Args:
        step_kind: see :class:`simdist._src.engines.event.shared_calls.SharedCalls`.
        shortcuts: whether equal blocks and micro-batches are executed only once. The log is the same.
        workers: the workers to run; by default, all. Those that wait for a message from another one do not finish.

    Attributes:
        log: the requests of these workers.
    """

    def __init__(
        self,
        script: ProgramSpec,
        mesh: MeshShape,
        wiring: WireCodecs,
        seed: int,
        step_kind: Callable[[int], Hashable],
        shortcuts: bool = True,
        workers: Sequence[int] | None = None,
    ) -> None:
        self.log = EventLog(mesh.workers)
        self._script = script
        self._wiring = wiring
        blocks: dict[Hashable, Any] | None = {} if shortcuts else None
        self._workers = [make_meta_worker(mesh, index, seed, blocks) for index in workers or range(mesh.workers)]
        self._descriptors = MetaDescriptors(lambda request: [describe_collective(wiring, request, 0)])
        # Active only while a program runs, because it slows down every access to a tensor.
        self._mode = MetaRandomMode()
        self._shared = SharedCalls(self.log, self._resolve, self._mode, step_kind)
        #: Messages not yet received, by (sender, receiver, tag).
        self._channels: dict[_Channel, deque[Message]] = defaultdict(deque)
        #: By channel, the messages that repeated iterations have received before they were sent.
        self._anticipated: dict[_Channel, deque[Message]] = defaultdict(deque)
        #: The messages that each worker has sent or received, with the number of waves that it had issued before.
        self._messages: dict[int, list[_Exchange]] = defaultdict(list)
        self._encoded: dict[Hashable, tuple[SendOp, Tensor]] = {}
        #: The results so far of each worker that waits for a message. A pending receive stands for its own result.
        self._blocked: dict[int, list[Any]] = {}
        self._ready = deque[int]()

    def run(self) -> list[dict[str, float]]:
        """Run the workers until each has finished or is deadlocked, and return the bytes that each one holds.

        Raises:
            UnequalMessagesError: if the shortcuts do not apply.
        """
        runners: dict[int, WorkerRunner] = {}
        try:
            # All workers start before any of them trains, which would free the initial parameters that they share.
            for worker in self._workers:
                worker.ops.offers_uniform_calls = True
                with self._mode:
                    runner = WorkerRunner(self._script, worker, self._share_without_requests)
                runners[runner.index] = runner
            for runner in runners.values():
                with self._mode:
                    runner.send(None)
                self._advance(runner)
                while self._ready:
                    self._receive(runners[self._ready.popleft()])
            return [self._script.program.held(runner.worker, runner.state) for runner in runners.values()]
        finally:
            for runner in runners.values():
                runner.coroutine.close()

    def _share_without_requests(self, call: UniformCall) -> tuple[Any] | None:
        shared = self._shared.call(call)
        return None if shared is None or shared[0] else (shared[1],)

    def _advance(self, runner: WorkerRunner) -> None:
        """Log and answer a worker's requests until it finishes or waits for a message that has not been sent."""
        log = self.log
        index = runner.index
        while True:
            runner.worker.observations.clear()
            log.add_reports(index, runner.take_reports())
            if runner.ended:
                log.add(index, WorkerTurn((), None))
                return
            answers: tuple[Any, ...] | None = None
            if isinstance(runner.offer, UniformCall):
                if (shared := self._shared.call(runner.offer)) is not None:
                    log.wave_indices[index].extend(shared[0])
                    answers = (shared[1],)
            elif isinstance(runner.offer, RepeatOffer):
                answers = self._repeat(index, runner.offer)
            else:
                with self._mode:
                    resolved = [self._issue(runner, request) for request in runner.wave]
                log.add(index, WorkerTurn((), tuple(op for op, _ in resolved)))
                if (answers := self._match(index, [answer for _, answer in resolved])) is None:
                    return
            with self._mode:
                runner.send(answers)

    def _repeat(self, worker: int, offer: RepeatOffer) -> tuple[bool] | None:
        """Log a loop's latest iteration again with its messages, without waiting for those that it receives."""
        issued = self.log.wave_indices[worker]
        if (iteration := offer.find_repeated(issued)) is None:
            return None
        latest = list(takewhile(lambda recorded: recorded.wave >= iteration.start, reversed(self._messages[worker])))
        for _, channel, message, is_sent in latest[::-1] * offer.count:
            if is_sent:
                self._deliver(channel, message)
            elif self._channels[channel]:
                _check_equal(self._channels[channel].popleft(), message)
            else:
                self._anticipated[channel].append(message)
        issued.extend(issued[iteration] * offer.count)
        return (True,)

    def _deliver(self, channel: _Channel, message: Message) -> None:
        if self._anticipated[channel]:
            _check_equal(message, self._anticipated[channel].popleft())
            return
        self._channels[channel].append(message)
        if channel[1] in self._blocked:
            self._ready.append(channel[1])

    def _receive(self, runner: WorkerRunner) -> None:
        if runner.index in self._blocked and (answers := self._match(runner.index, self._blocked.pop(runner.index))):
            with self._mode:
                runner.send(answers)
            self._advance(runner)

    def _match(self, worker: int, answers: list[Any]) -> tuple[Any, ...] | None:
        """Replace the receives in ``answers`` by their messages. Block the worker and return None if one is missing."""
        for item, answer in enumerate(answers):
            if isinstance(answer, Receive):
                channel = answer.source, worker, answer.tag
                if not self._channels[channel]:
                    self._blocked[worker] = answers
                    return None
                answers[item] = self._channels[channel].popleft()
                wave = len(self.log.wave_indices[worker]) - 1
                self._messages[worker].append(_Exchange(wave, channel, answers[item], is_sent=False))
        return tuple(answers)

    def _issue(self, runner: WorkerRunner, request: Request) -> tuple[Any, Any]:
        """Return a request's descriptor and result."""
        if isinstance(request, Receive):
            return describe_receive(request, runner.index, timeless=True), request
        if not isinstance(request, Send):
            return self._resolve(request)
        runner.sent += 1
        op, received = self._encode(request, runner)
        channel = runner.index, request.to, request.tag
        message = Message(runner.index, request.tag, received, request.note)
        wave = len(self.log.wave_indices[runner.index])
        self._messages[runner.index].append(_Exchange(wave, channel, message, is_sent=True))
        self._deliver(channel, message)
        return op, None

    def _encode(self, request: Send, runner: WorkerRunner) -> tuple[SendOp, Tensor]:
        """Return the descriptor of a message and the tensor that arrives."""
        x = request.tensor
        key = x.shape, x.dtype, request.label, request.tag, request.wait, request.queued, request.note_bytes
        if x.is_meta and key in self._encoded:
            op, received = self._encoded[key]
            return (op if op.to == request.to else replace(op, to=request.to)), received
        op, letter = encode_message(self._wiring, request, runner.index, runner.sent)
        received = decode_message(self._wiring, letter)
        if x.is_meta:
            self._encoded[key] = op, received
        return op, received

    def _resolve(self, request: Request) -> tuple[Any, Any]:
        if isinstance(request, COLLECTIVES):
            output, (op,) = self._descriptors.execute(request)
            return op, output
        return describe_local(request), None


def _check_equal(message: Message, expected: Message) -> None:
    # Messages of equal shapes share their meta tensor.
    if message.tensor is not expected.tensor or message.note is not expected.note:
        raise UnequalMessagesError
