"""A block of workers that talk at different times: one coroutine each, resumed one by one when the clock says so.

Tensors stay in the block that made them. What leaves is a *parcel*, an opaque handle on an encoded payload, and a
descriptor for the clock; what comes back are the parcels that a worker's requests are answered with. In one process a
parcel is the payload itself; between Ray actors it is an object reference, so tensors do not pass through the driver.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from simdist.codecs import Codec, Noise, payload_bytes, silent
from simdist.communication.descriptors import ReceiveOp, WaveOps
from simdist.communication.event_log import Reported
from simdist.engines.block_collectives import PARTS, Group, JointRequest
from simdist.engines.codec_costs import send_op
from simdist.engines.codec_selection import COLLECTIVES, Wiring, describe_free, describe_local, words
from simdist.engines.event.checkpoint_state import Letter, Parcels, SavedEvents, SavedWorker
from simdist.engines.inline import inline_worker
from simdist.engines.lockstep import scalar
from simdist.engines.payload_encoding import Coder, decode, encode
from simdist.errors import InputError, ProgramError, SimdistError, contained
from simdist.program import MeshShape, Worker
from simdist.program.program import Program
from simdist.program.random import stream
from simdist.program.requests import Message, Receive, Request, Send, Wave
from simdist.program.state_serialization import copied, from_plain, tensors_of, to_plain
from simdist.program.transfer_labels import label_of


@dataclass(frozen=True)
class Mail:
    """The answer to a receive: whose message, and the parcel that holds it."""

    source: int
    parcel: Any


@dataclass(frozen=True)
class Meeting:
    """The answer to a collective: all members' parcels, and which workers these are, in member order.

    ``turn`` counts the collectives before it on its axis. ``step`` is its first member's.
    """

    axis: str
    turn: int
    parcels: tuple[Any, ...]
    members: tuple[int, ...]
    step: int


Delivery = Mail | Meeting | None


@dataclass(frozen=True)
class Asked:
    """What a worker did when it was resumed.

    Attributes:
        ops: descriptors of its next wave; None when its program has ended.
        parcels: per item a handle on what it hands in (sends, collectives), else None.
        reports: of the steps that it has ended since it last suspended.
        observed: diagnostic rows noted since then.
    """

    worker: int
    ops: WaveOps | None
    parcels: tuple[Any, ...] = ()
    reports: tuple[Reported, ...] = ()
    observed: list[dict[str, Any]] = field(default_factory=list)


Wrap = Callable[[Any], Any]


@dataclass(frozen=True)
class Script:
    """What a block runs.

    Attributes:
        program: every worker's.
        steps: of the run.
        timeless: whether no value may depend on time.
    """

    program: Program
    steps: int
    timeless: bool


class _Life:
    """One worker under way: its state after its last step, and the answers that it has had since.

    From these its coroutine can be had again, to the bit.
    """

    def __init__(self, script: Script, worker: Worker) -> None:
        self.script = script
        self.worker = worker
        self.state: Any = _begun(script.program, worker)
        self._versions: list[int] = []
        self.step = 0
        self.since: list[tuple[Any, ...]] = []
        self.sent = 0
        self.reports: list[Reported] = []
        self.wave: Wave = ()
        #: the full parameters at the end, from a worker that has them
        self.params: dict[str, Tensor] | None = None
        self.ended = False
        self.coroutine = self._run()

    async def _run(self) -> None:
        program, steps = self.script.program, self.script.steps
        while not program.over(self.worker, self.state, self.step, steps):
            # a checkpoint may fall into the step, and needs the state as it was before
            self._versions = [x._version for x in tensors_of(self.state)]
            self.state, report = await program.step(self.worker, copied(self.state), self.step + 1)
            self._versions = []
            self.step += 1
            self.since = []
            self.reports.append((self.step, {key: scalar(value) for key, value in report.items()}))
        self.params = await program.parameters(self.worker, self.state)

    def go_on(self, answers: tuple[Any, ...] | None) -> None:
        """Run to the next wave, or to the end."""
        if answers is not None:
            self.since.append(answers)
        try:
            with contained(ProgramError):
                self.wave = self.coroutine.send(answers)
        except StopIteration:
            self.wave, self.ended = (), True

    def plain_state(self) -> Any:
        """Return the state after the last step; raise ProgramError if the step under way has written to it."""
        if any(x._version != version for x, version in zip(tensors_of(self.state), self._versions, strict=False)):
            raise ProgramError("a step has changed its state in place; expected new tensors: write x + y, not x += y")
        return to_plain(self.state)

    def go_back_to(self, saved: SavedWorker) -> None:
        """Be where a worker was when it was saved: waiting for the answers to a wave, or at its end."""
        self.state = from_plain(self.state, saved.state)
        self.step = saved.step
        for answers in (None, *saved.since):
            self.go_on(answers)
        self.sent = saved.sent
        self.worker.observations.clear()


class EventBlock:
    """Holds and resumes the coroutines of some workers.

    Args:
        wrap: turns a payload into a parcel; ``unwrap`` is its inverse.
    """

    def __init__(
        self,
        script: Script,
        workers: Sequence[Worker],
        wiring: Wiring,
        wrap: Wrap = lambda payload: payload,
        unwrap: Wrap = lambda parcel: parcel,
    ) -> None:
        self._wiring = wiring
        self._wrap = wrap
        self._unwrap = unwrap
        self._timeless = script.timeless
        self._lives = {worker.index: _Life(script, worker) for worker in workers if worker.index is not None}
        self._met: dict[tuple[str, int, int], tuple[list[Tensor], int]] = {}

    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None]) -> list[Asked]:
        """Resume workers with their answers (None: for the first time) and return what each asks next."""
        return [self._resume(worker, answers) for worker, answers in deliveries.items()]

    def close(self) -> None:
        for life in self._lives.values():
            life.coroutine.close()

    def _resume(self, index: int, deliveries: tuple[Delivery, ...] | None) -> Asked:
        life = self._lives[index]
        answers = None
        if deliveries is not None:
            pairs = zip(life.wave, deliveries, strict=True)
            answers = tuple(self._answer(index, request, delivery) for request, delivery in pairs)
        try:
            life.go_on(answers)
        except SimdistError:
            raise
        except Exception as error:  # whatever a user's program raises
            text = str(error).strip().partition("\n")[0]
            raise ProgramError(f"worker {index} raised {type(error).__name__}: {text}") from error
        reports, life.reports = tuple(life.reports), []
        if life.ended:
            return Asked(index, None, (), reports, self._observed(life.worker))
        handed = [self._hand_in(life, request) for request in life.wave]
        ops = tuple(op for op, _ in handed)
        return Asked(index, ops, tuple(parcel for _, parcel in handed), reports, self._observed(life.worker))

    @staticmethod
    def _observed(worker: Worker) -> list[dict[str, Any]]:
        found = [{name: scalar(value) for name, value in row.items()} for row in worker.observations]
        worker.observations.clear()
        return found

    # -- what travels -------------------------------------------------------------------------------------------------

    def _hand_in(self, life: _Life, request: Request) -> tuple[Any, Any]:
        """Return a request's descriptor and parcel."""
        index = life.worker.index
        assert index is not None
        if isinstance(request, COLLECTIVES):
            joint = _joint([request], [index], self._wiring.coder(request, 0), request.axis.size)
            op, *second = joint.ops or [describe_free(request)]
            return replace(op, then=second[0]) if second else op, self._wrap(request.tensor)
        if isinstance(request, Send):
            codec, x = self._wiring.codec(request.label), request.tensor.detach()
            life.sent += 1
            key = (index, life.sent)
            # a copy: the sender may go on at once and change its tensor in place
            payload = (x.clone(),) if codec is None else encode(codec, x.clone(), 0, self._noise(codec, *key))
            label = request.label
            letter = Letter(payload, label.purpose, label.wire, x.shape, x.dtype, key, request.tag, request.note)
            return send_op(request, codec, payload_bytes(payload)), self._wrap(letter)
        if isinstance(request, Receive):
            if self._timeless and (request.source is None or request.tag is None):
                raise ProgramError(
                    f"worker {index} asks for a message by receive(source={request.source!r}, tag={request.tag!r}); "
                    "None takes whatever comes first, which depends on time. Expected both as they are sent (tag='' "
                    "for none), or a schedule with timeless = False"
                )
            return ReceiveOp(request.source, request.tag), None
        return describe_local(request), None

    def _answer(self, worker: int, request: Request, delivery: Delivery) -> Any:
        if isinstance(delivery, Mail):
            letter: Letter = self._unwrap(delivery.parcel)
            return Message(delivery.source, letter.tag, self._opened(letter), letter.note)
        if isinstance(delivery, Meeting):
            assert isinstance(request, COLLECTIVES)
            key = (delivery.axis, delivery.members[0], delivery.turn)
            if key not in self._met:
                tensors = [self._unwrap(parcel) for parcel in delivery.parcels]
                members = [replace(request, tensor=tensor) for tensor in tensors]
                # noise as in lock step, where workers have their steps in common
                coder = self._wiring.coder(request, delivery.step if self._timeless else delivery.turn)
                joint = _joint(members, delivery.members, coder, request.axis.size)
                self._met[key] = joint.answers({}), 0
            values, taken = self._met.pop(key)
            if taken + 1 < sum(member in self._lives for member in delivery.members):
                self._met[key] = values, taken + 1
            return values[delivery.members.index(worker)]
        return None

    def _opened(self, letter: Letter) -> Tensor:
        codec = self._wiring.codec(label_of(letter.purpose, "", letter.wire))
        if codec is None:
            return letter.payload[0]
        return decode(codec, letter.payload, letter.shape, letter.dtype, self._noise(codec, *letter.key))

    def _noise(self, codec: Codec, worker: int, number: int) -> Noise:
        """Begin the noise of a worker's n-th message."""
        if codec.random == "no":
            return silent
        generator = stream(self._wiring.seed, "wire/message", worker, number)
        return lambda shape: torch.rand(tuple(shape), generator=generator)

    def state(self, worker: int) -> Any:
        """Return what a worker held after its last step."""
        return self._lives[worker].state

    def parameters(self) -> dict[str, Tensor] | None:
        """Return the final parameters, if they are one of these workers'."""
        return next((life.params for life in self._lives.values() if life.params is not None), None)

    # -- checkpoints --------------------------------------------------------------------------------------------------

    def save(self, parcels: Parcels) -> bytes:
        """Return where these workers are, and what they have sent that is under way.

        Raises:
            ProgramError: for a state or an answer that is no plain data.
        """
        workers = [
            SavedWorker(index, life.step, life.plain_state(), life.since, life.sent)
            for index, life in self._lives.items()
        ]
        mine = {place: self._unwrap(parcel) for place, parcel in parcels.items() if place.worker in self._lives}
        return SavedEvents(workers, mine).to_bytes()

    def restore(self, blocks: Sequence[bytes]) -> Parcels:
        """Go on from saved workers, and return the parcels of what they had sent that was under way.

        Raises:
            InputError: when they are not these workers of this program.
        """
        saved = [SavedEvents.from_bytes(data) for data in blocks]
        found = {one.worker: one for block in saved for one in block.workers}
        for index, life in self._lives.items():
            if index not in found:
                raise InputError(f"the checkpoint lacks worker {index}: it belongs elsewhere")
            try:
                life.go_back_to(found[index])
            except ProgramError as error:
                raise InputError(f"the checkpoint does not fit this program: {error}") from error
        letters = {place: x for block in saved for place, x in block.letters.items() if place.worker in self._lives}
        return {place: self._wrap(letter) for place, letter in letters.items()}


def _begun(program: Program, worker: Worker) -> Any:
    """Return a worker's state before the first step."""
    beginning: Coroutine[Any, Any, Any] = program.start(worker)
    try:
        with contained(ProgramError):
            wave = beginning.send(None)
    except StopIteration as stop:
        return stop.value
    finally:
        beginning.close()
    raise ProgramError(
        f"a program's start() asked for {'; '.join(map(words, wave))}, where workers do not all ask for the same; "
        "expected the first request in step 1"
    )


def _joint(requests: Sequence[Any], workers: Sequence[int], coder: Coder, size: int) -> JointRequest:
    """Begin a collective of which this block knows all members, or just one, to see what it encodes."""
    members = range(len(requests))
    group = Group(range(size), members, [members], 0)
    joint: JointRequest = PARTS[type(requests[0])](requests, workers, [group], lambda number, place: place, coder)
    return joint


def block_of(script: Script, mesh: MeshShape, workers: range, wiring: Wiring, seed: int, *wrapping: Wrap) -> EventBlock:
    """Return the block of some workers of a mesh."""
    return EventBlock(script, [inline_worker(mesh, index, seed) for index in workers], wiring, *wrapping)
