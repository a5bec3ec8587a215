"""The asynchronous workers of one process (a *block*), each a coroutine that is resumed in simulated-time order.

Tensors stay in the block that created them. For each transfer the block returns a tensor-free record for the timing
simulation and an opaque reference to the encoded payload. The event loop later passes that reference to the
receiving workers. In a single process the reference is the payload itself; between Ray actors it is the serialized
payload or, if that is large, an object reference, so large tensors never pass through the driver.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from torch import Tensor

from simdist._src.base.errors import InputError, ProgramError, SimdistError
from simdist._src.clock.communication.descriptors import WaveOps
from simdist._src.clock.communication.event_log import StepMetrics
from simdist._src.engines.checkpoint_state import Archive, load_workers
from simdist._src.engines.codec_selection import COLLECTIVES, WireCodecs, describe_local
from simdist._src.engines.event.checkpoint_state import (
    EncodedMessage,
    PayloadRefs,
    SavedEventBlock,
    select_event_workers,
)
from simdist._src.engines.event.gradient_batches import GradientBatcher
from simdist._src.engines.event.payloads import (
    decode_message,
    describe_collective,
    describe_receive,
    encode_message,
    nonblocking_error,
    start_collective,
)
from simdist._src.engines.event.runner import ProgramSpec as ProgramSpec
from simdist._src.engines.event.runner import WorkerRunner, wrap_worker_error
from simdist._src.engines.inline import inline_worker
from simdist._src.engines.step_metrics import read_observations
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.offers import GradientCall
from simdist._src.worker.program.requests import (
    AllGather,
    Compute,
    HandleEvent,
    Message,
    Receive,
    Request,
    Send,
    Sleep,
    Wave,
)


@dataclass(frozen=True)
class MessageDelivery:
    """What a worker waiting in a receive is resumed with: the sender's index and a reference to the message."""

    source: int
    payload_ref: Any


@dataclass(frozen=True)
class CollectiveDelivery:
    """What a worker waiting in a collective is resumed with: references to the inputs of all ranks in its group.

    Attributes:
        turn: Number of earlier collectives on this axis.
        payload_refs: Payload references, in rank order.
        members: Worker indices, in rank order.
        step: The current step of the group's first rank.
    """

    axis: str
    turn: int
    payload_refs: tuple[Any, ...]
    members: tuple[int, ...]
    step: int


#: Any other request is resumed with the simulated time.
Delivery = MessageDelivery | CollectiveDelivery | float | None


@dataclass(frozen=True)
class WorkerOutput:
    """The output of a worker between being resumed and suspending again.

    Attributes:
        ops: Tensor-free records of the worker's next requests, or None if its program has finished. Empty if the
            worker waits for its gradients to be computed together with those of other workers.
        payload_refs: A payload reference for each send or collective request, and None for other requests.
        reports: Reports of the steps that the worker completed.
        observed: Diagnostic rows that the worker recorded.
        passed: The waves of computation that the worker issued first and did not wait for.
    """

    worker: int
    ops: WaveOps | None
    payload_refs: tuple[Any, ...] = ()
    reports: tuple[StepMetrics, ...] = ()
    observed: list[dict[str, Any]] = field(default_factory=list)
    passed: tuple[WaveOps, ...] = ()


PayloadWrapper = Callable[[Any], Any]
_LOCAL_REQUESTS = frozenset({Compute, Sleep, HandleEvent})


@lru_cache(maxsize=256)  # The workers of a stacked step issue the same request objects.
def _describe_local_wave(wave: Wave) -> WaveOps:
    return tuple(map(describe_local, wave))


class EventBlock:
    """A set of worker coroutines that the event loop resumes individually.

    Args:
        wrap: Converts a payload to a reference that can be sent to another process.
        unwrap: The inverse of ``wrap``.
    """

    def __init__(
        self,
        script: ProgramSpec,
        workers: Sequence[Worker],
        wiring: WireCodecs,
        wrap: PayloadWrapper = lambda payload: payload,
        unwrap: PayloadWrapper = lambda payload_ref: payload_ref,
    ) -> None:
        self._wiring = wiring
        self._wrap = wrap
        self._unwrap = unwrap
        self._timeless = script.timeless
        self._device = script.device
        self._runners = {worker.index: WorkerRunner(script, worker) for worker in workers if worker.index is not None}
        self._batcher = GradientBatcher(script.chunk) if script.stacked else None
        #: Results of collectives that local workers have yet to receive, by (axis, first rank, turn) and then worker.
        self._collective_results: dict[tuple[str, int, int], dict[int, Tensor]] = {}

    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None], timed: bool = True) -> list[WorkerOutput]:
        """Resume workers with the data they were waiting for (None starts a worker); return their next requests.

        Args:
            timed: Whether the simulated clock decides when a computation ends. If not, a worker continues until it
                communicates, completes a step or waits for a batch of gradients.
        """
        offering = {index: call for index in deliveries if isinstance(call := self._runners[index].offer, GradientCall)}
        outputs = {}
        for runner in self._answer_gradients(offering):
            outputs[runner.index] = self._continue(runner, timed)
        for index, delivered in deliveries.items():
            if index not in outputs:
                runner = self._runners[index]
                pairs = zip(runner.wave, delivered or (), strict=True)
                runner.advance(None if delivered is None else tuple(self._answer(index, *pair) for pair in pairs))
                outputs[index] = self._continue(runner, timed)
        return [outputs[index] for index in deliveries]

    def close(self) -> None:
        for runner in self._runners.values():
            runner.coroutine.close()

    def _answer_gradients(self, calls: dict[int, GradientCall]) -> Iterator[WorkerRunner]:
        """Resume the workers that wait for gradients, and yield each one before the next is resumed."""
        # Without a batcher, workers wait only after resuming from the checkpoint of a stacked engine.
        results = ((index, None) for index in list(calls)) if self._batcher is None else self._batcher.compute(calls)
        try:
            for index, result in results:
                del calls[index]  # frees the worker's gathered parameters
                self._runners[index].answer_gradients(result)
                yield self._runners[index]
        except SimdistError:
            raise
        except Exception as error:  # User models can raise anything.
            raise wrap_worker_error(min(calls), error) from error

    def _continue(self, runner: WorkerRunner, timed: bool) -> WorkerOutput:
        """Advance a worker past everything that it need not wait for, and return its output."""
        passed: list[WaveOps] = []
        while not runner.ended:
            if isinstance(runner.offer, GradientCall):
                if not timed and self._batcher is not None and self._batcher.can_batch(runner.offer):
                    break
                runner.answer_gradients(None)
            elif timed or runner.reports or not _LOCAL_REQUESTS.issuperset(map(type, runner.wave)):
                break
            else:
                passed.append(_describe_local_wave(runner.wave))
                runner.advance((None,) * len(runner.wave))
        submitted = [self._submit(runner, request) for request in runner.wave]
        ops, payload_refs = zip(*submitted, strict=True) if submitted else (None if runner.ended else (), ())
        rows = read_observations(runner.worker.observations)
        runner.worker.observations.clear()
        return WorkerOutput(runner.index, ops, payload_refs, runner.take_reports(), rows, tuple(passed))

    # -- payloads -----------------------------------------------------------------------------------------------------

    def _submit(self, runner: WorkerRunner, request: Request) -> tuple[Any, Any]:
        """Return a request's tensor-free record for the timing simulation, and a reference to its payload, if any."""
        if isinstance(request, COLLECTIVES):
            return describe_collective(self._wiring, request, runner.index), self._wrap(request.tensor)
        if isinstance(request, Send):
            runner.sent += 1
            op, letter = encode_message(self._wiring, request, runner.index, runner.sent)
            return op, self._wrap(letter)
        if isinstance(request, Receive):
            return describe_receive(request, runner.index, self._timeless), None
        if isinstance(request, HandleEvent) and not self._timeless:
            raise nonblocking_error(runner.index)
        return describe_local(request), None

    def _answer(self, worker: int, request: Request, delivery: Delivery) -> Any:
        if isinstance(delivery, MessageDelivery):
            letter: EncodedMessage = self._unwrap(delivery.payload_ref)
            return Message(delivery.source, letter.tag, decode_message(self._wiring, letter), letter.note)
        if isinstance(request, AllGather) and request.is_secondary:
            return None  # Only some of the shards have met, and the worker still has its parameters.
        if isinstance(delivery, CollectiveDelivery):
            assert isinstance(request, COLLECTIVES)
            key = (delivery.axis, delivery.members[0], delivery.turn)
            if key not in self._collective_results:
                members = [replace(request, tensor=self._unwrap(payload_ref)) for payload_ref in delivery.payload_refs]
                # Key the codec noise by step where possible, to match the lockstep engines.
                coder = self._wiring.coder(request, delivery.step if self._timeless else delivery.turn)
                values = start_collective(members, delivery.members, coder, request.axis.size).compute_outputs({})
                ranks = zip(delivery.members, values, strict=True)
                self._collective_results[key] = {member: x for member, x in ranks if member in self._runners}
            value = self._collective_results[key].pop(worker)
            if not self._collective_results[key]:
                del self._collective_results[key]
            return value
        return delivery if isinstance(request, Sleep) and not self._timeless else None

    def parameters(self) -> dict[str, Tensor] | None:
        """Return the final model parameters if a worker in this process holds them, otherwise None."""
        return next((runner.params for runner in self._runners.values() if runner.params is not None), None)

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def save(self, payload_refs: PayloadRefs) -> bytes:
        """Serialize this process's workers and the payloads that they have sent but that are still undelivered.

        Raises:
            ProgramError: If a state or a request result cannot be converted to plain data.
        """
        workers = [runner.save() for runner in self._runners.values()]
        in_flight = {
            place: self._unwrap(payload_ref)
            for place, payload_ref in payload_refs.items()
            if place.worker in self._runners
        }
        return SavedEventBlock(workers, in_flight).to_bytes()

    def restore(self, blocks: Sequence[Archive], last: int | None = None, replay: bool = True) -> PayloadRefs:
        """Restore this process's workers from checkpoint data and return references to their undelivered payloads.

        See :meth:`EventEngine.restore` for ``last`` and ``replay``.

        Raises:
            InputError: If the checkpoint belongs to different workers or a different program.
        """
        workers = range(min(self._runners), max(self._runners) + 1)
        loaded = load_workers(blocks, workers, select_event_workers, self._device)
        saved = [SavedEventBlock.from_plain(plain, self._device) for plain in loaded]
        by_index = {worker.worker: worker for block in saved for worker in block.workers}
        for index, runner in self._runners.items():
            if last is not None:
                runner.last = last
                if not saved:
                    continue
            if index not in by_index:
                raise InputError(f"the checkpoint lacks worker {index}: it belongs to a different run")
            try:
                runner.restore(by_index[index], replay)
            except ProgramError as error:
                raise InputError(f"the checkpoint does not fit this program: {error}") from error
        letters = {place: x for block in saved for place, x in block.letters.items() if place.worker in self._runners}
        return {place: self._wrap(letter) for place, letter in letters.items()}


def make_event_block(
    script: ProgramSpec, mesh: MeshShape, workers: range, wiring: WireCodecs, seed: int, *wrapping: PayloadWrapper
) -> EventBlock:
    """Create an :class:`EventBlock` for a range of workers of ``mesh``."""
    handles = [inline_worker(mesh, index, seed) for index in workers]
    for handle in handles:
        handle.ops.offers_gradients = True  # on every engine, so that each can resume the other's checkpoints
    return EventBlock(script, handles, wiring, *wrapping)
