"""Reuse of :func:`simdist.program.offers.uniform` calls between the workers and steps of a dry run.

A call is executed once on meta tensors. Later calls with arguments of the same shapes get its requests and result.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from types import MethodType
from typing import Any, NoReturn

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.engines.dry_run import MetaRandomMode
from simdist._src.worker.program import Axis, Mesh, Worker
from simdist._src.worker.program.mesh import parse_axis
from simdist._src.worker.program.offers import UniformCall
from simdist._src.worker.program.repeats import NotComparableError, RepeatOffer, summarize_shapes
from simdist._src.worker.program.requests import HandleEvent, Offer, Receive, Request, Send
from simdist._src.worker.program.state_serialization import copy_containers

#: Returns the descriptor and the result of a collective or a local request.
RequestResolver = Callable[[Request], tuple[Any, Any]]


class _HiddenIndex:
    """A stand-in for a worker's index or rank that detects any use, even if the program catches the error."""

    used = False

    def _use(self, *args: object) -> NoReturn:
        self.used = True
        raise NotComparableError

    __getattr__ = __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = __bool__ = _use
    __index__ = __int__ = __float__ = __repr__ = __format__ = _use


@dataclass(frozen=True, eq=False)
class _Recording:
    """The requests and the result of one call.

    Attributes:
        waves: indices into the log's waves.
        axes: the names of the worker's mesh axes, which differ between subgroups.
    """

    waves: tuple[int, ...]
    axes: tuple[str, ...]
    result: Any


class SharedCalls:
    """A cache of the uniform calls in a dry run.

    Args:
        log: stores the recorded waves.
        mode: the dry run's torch function mode, which must not be active when :meth:`call` is called.
        step_kind: returns a key that is equal for steps with the same requests (see ``Schedule.kind``). A call that
            reads no tensor values is also shared between such steps.
    """

    def __init__(
        self, log: EventLog, resolve: RequestResolver, mode: MetaRandomMode, step_kind: Callable[[int], Hashable]
    ) -> None:
        self._log = log
        self._resolve = resolve
        self._mode = mode
        self._step_kind = step_kind
        #: None marks a call that cannot be shared.
        self._recordings: dict[Hashable, _Recording | None] = {}
        self._by_kind: dict[Hashable, tuple[int, _Recording]] = {}
        self._renamed: dict[tuple[_Recording, tuple[str, ...]], tuple[int, ...]] = {}

    def call(self, call: UniformCall) -> tuple[Sequence[int], Any] | None:
        """Return the indices of a call's waves in the log and its result, or None if the call cannot be shared."""
        step: Any = call.arguments.get("step")
        values: list[Hashable] = []
        try:
            shapes = (call.function, *(_summarize_argument(*item, values) for item in call.arguments.items()))
        except NotComparableError:
            return None
        key = shapes, step, tuple(values)
        try:
            recording = self._recordings[key]
        except KeyError:
            recording = self._recordings[key] = self._find_or_record(call, shapes, step)
        if recording is None:
            return None
        axes = _axis_names(call.arguments["worker"])
        if axes != recording.axes and (recording, axes) not in self._renamed:
            self._renamed[recording, axes] = self._rename_axes(recording, axes)
        waves = recording.waves if axes == recording.axes else self._renamed[recording, axes]
        return waves, copy_containers(recording.result)

    def _find_or_record(self, call: UniformCall, shapes: Hashable, step: int | None) -> _Recording | None:
        if step is None:
            return self._record(call)
        kind = shapes, self._step_kind(step)
        if kind in self._by_kind and self._by_kind[kind][0] != step:
            return self._by_kind[kind][1]
        self._mode.read = False
        recording = self._record(call)
        if recording is not None and not self._mode.read:
            self._by_kind[kind] = step, recording
        return recording

    def _record(self, call: UniformCall) -> _Recording | None:
        """Execute a call for a worker whose index is hidden; return None if it needs the index or another worker."""
        worker: Worker = call.arguments["worker"]
        index: Any = _HiddenIndex()
        mesh = Mesh(*(replace(axis, index=index) if axis.size > 1 else axis for axis in _axes(worker)))
        dealer = worker.dealer and replace(worker.dealer, index=index)
        hidden = replace(worker, index=index, mesh=mesh, dealer=dealer, observations=[])
        coroutine = call.function(**{**copy_containers(call.arguments), "worker": hidden})
        waves: list[int] = []
        answers: tuple[Any, ...] | None = None
        try:
            with self._mode:
                while True:
                    wave = coroutine.send(answers)
                    if isinstance(wave, Offer):
                        answers = None
                        if isinstance(wave, RepeatOffer) and (iteration := wave.find_repeated(waves)):
                            waves += waves[iteration] * wave.count
                            answers = (True,)
                        continue
                    if any(isinstance(request, (Send, Receive, HandleEvent)) for request in wave):
                        return None
                    resolved = [self._resolve(request) for request in wave]
                    waves.append(self._log.intern_wave(tuple(op for op, _ in resolved)))
                    answers = tuple(answer for _, answer in resolved)
        except StopIteration as stop:
            if index.used:
                return None
            return _Recording(tuple(waves), _axis_names(worker), stop.value)
        except Exception, SystemExit:  # If the hidden index is not the cause, the worker's own call raises it again.
            return None
        finally:
            coroutine.close()

    def _rename_axes(self, recording: _Recording, axes: tuple[str, ...]) -> tuple[int, ...]:
        """Return the recorded waves as another subgroup of the same size issues them."""
        names = dict(zip(recording.axes, axes, strict=True))

        def rename(op: Any) -> Any:
            if not isinstance(op, CollectiveOp):
                return op
            return replace(op, axis=names.get(op.axis, op.axis), then=rename(op.then))

        return tuple(self._log.intern_wave(tuple(map(rename, self._log.waves[wave]))) for wave in recording.waves)


def _axes(worker: Worker) -> tuple[Axis, ...]:
    return worker.mesh.replicas, worker.mesh.shards, worker.mesh.workers, worker.mesh.stages


def _axis_names(worker: Worker) -> tuple[str, ...]:
    return tuple(axis.name for axis in _axes(worker))


def _summarize_argument(name: str, value: Any, values: list[Hashable]) -> Hashable:
    if name == "self":
        return MethodType(id, value)  # a bound method compares its object by identity, and keeps it alive
    if name == "worker":
        axes = tuple((parse_axis(axis.name)[0], axis.size, axis.label) for axis in _axes(value))
        kind: Any = type(value.ops)
        return axes, value.count, value.measures, value.dealer and value.dealer.size, kind
    return name if name == "step" else (name, summarize_shapes(value, values))
