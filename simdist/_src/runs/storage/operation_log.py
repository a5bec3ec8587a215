"""Serialization of ``program.json``, the operation log from which a run can be re-simulated on another network.

A training step is a list of waves. A wave is a set of operations that a worker issues together.

If all workers issue the same operations, training step i is ``structures[steps[i]]``. A ``null`` wave repeats the wave
at that position in the previous entry of ``structures``. ``mesh_changes`` records each resume on another mesh.

For asynchronous runs, ``workers`` holds each worker's metrics and its indices into ``waves``. For ``simdist launch``,
each worker has indices into ``steps`` instead. Each entry of ``steps`` is then a list of indices into ``waves``.

``cycle`` marks the steady period of a plan. If workers differ, it lists the messages in flight when a period begins.
"""

from __future__ import annotations

import json
from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeAlias, get_type_hints

from simdist._src.base.compute_types import GradientReadiness, PassOperators, Scope
from simdist._src.base.errors import InputError, format_command
from simdist._src.clock.communication.algorithms.base import OPS
from simdist._src.clock.communication.descriptors import (
    CollectiveOp,
    ComputeOp,
    HandleOp,
    ReceiveOp,
    SendOp,
    SleepOp,
    StepOps,
    StreamOp,
    WaveOps,
)
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.schemas import MeshChange
from simdist._src.worker.program.mesh_shape import AXES, parse_axis
from simdist._src.worker.program.transfer_labels import OWNER_OPS

Op: TypeAlias = "CollectiveOp | ComputeOp | SleepOp | SendOp | ReceiveOp"

_KINDS: dict[str, type[Op]] = {
    "collective": CollectiveOp,
    "compute": ComputeOp,
    "sleep": SleepOp,
    "handle": HandleOp,
    "stream": StreamOp,
    "send": SendOp,
    "receive": ReceiveOp,
}
_NAMES = {kind: name for name, kind in _KINDS.items()}
_LANES = ("main", "device", "callback", "group", "own")
_ACTIONS = ("run", "issue", "wait")
_TYPES = {kind: get_type_hints(kind) for kind in (*_NAMES, GradientReadiness, PassOperators, Scope)}


class StepCycle(tuple["StepOps", ...]):
    """The operations of lockstep steps that repeat without end, as the steady period of a plan does."""


class ProgramFile:
    """The log of each step's collectives and computations (``program.json``) for a synchronous SPMD run.

    The log holds no tensors, and is used to re-simulate a run on another network. Identical steps are stored once.

    Attributes:
        mesh_changes: one entry for each time that the run resumed from a checkpoint with a different device mesh.
        is_cycle: whether the steps are a :class:`StepCycle`.
    """

    def __init__(self) -> None:
        self._indices: dict[StepOps, int] = {}
        self._latest: tuple[StepOps, int] | None = None
        self.steps: list[int] = []
        self.mesh_changes: list[MeshChange] = []
        self.is_cycle = False

    def add(self, ops: StepOps) -> StepOps:
        """Append one training step's collectives and computations, ``ops``, to the log.

        Returns a tuple equal to ``ops`` that shares its unchanged parts with the previous step, to save memory.
        """
        # Hashing a step is expensive, and consecutive steps are usually equal.
        if self._latest is None or (self._latest[0] is not ops and self._latest[0] != ops):
            if self._latest is not None and len(before := self._latest[0]) == len(ops):
                ops = tuple(old if old == wave else wave for old, wave in zip(before, ops, strict=True))
            self._latest = ops, self._indices.setdefault(ops, len(self._indices))
        self.steps.append(self._latest[1])
        return self._latest[0]

    def ops(self) -> list[StepOps]:
        """Return the logged collectives and computations of every training step, in order."""
        structures = list(self._indices)
        return [structures[number] for number in self.steps]

    def split_by_mesh(self) -> list[list[StepOps]]:
        """Return every step's logged operations, grouped into periods of consecutive steps on the same device mesh.

        ``result[period][i]`` holds one step's operations. A run that never resumed on another mesh has one period.
        """
        ops = self.ops()
        ends = [change.after_step for change in self.mesh_changes]
        return [ops[first:end] for first, end in pairwise([0, *ends, len(ops)])]

    def to_plain(self) -> dict[str, Any]:
        """Return the operation log as JSON-compatible data: the distinct steps, and each step's index into them."""
        structures = [
            [None if before[place : place + 1] == (wave,) else serialize_wave(wave) for place, wave in enumerate(ops)]
            for before, ops in pairwise([(), *self._indices])
        ]
        data = {"structures": structures, "steps": self.steps, **({"cycle": True} if self.is_cycle else {})}
        changes = [change.model_dump() for change in self.mesh_changes]
        return {**data, "mesh_changes": changes} if changes else data

    @classmethod
    def from_plain(cls, data: Any) -> ProgramFile:
        """Rebuild the log from the output of :meth:`to_plain`; raise ValueError, KeyError or TypeError if invalid."""
        structures: list[StepOps] = []
        for waves in data["structures"]:
            before = structures[-1] if structures else ()
            structures.append(
                tuple(
                    before[_check_index(place, len(before), "structures")] if wave is None else parse_wave(wave)
                    for place, wave in enumerate(waves)
                )
            )
        if any(isinstance(op, (SendOp, ReceiveOp)) for ops in structures for wave in ops for op in wave):
            raise ValueError("got point-to-point messages in a lockstep recording; expected collectives")
        program = cls()
        program.is_cycle = bool(data.get("cycle") and data["steps"])
        for number in data["steps"]:
            program.add(structures[_check_index(number, len(structures), "steps")])
        program.mesh_changes = [MeshChange.model_validate(change) for change in data.get("mesh_changes", [])]
        for change in program.mesh_changes:
            _check_index(change.after_step, len(program.steps) + 1, "mesh_changes")
        return program


#: a run's recorded operations: per step for lockstep runs, per worker for asynchronous ones
Recording: TypeAlias = "ProgramFile | EventLog"


def write_program(path: Path, recording: Recording, by_step: bool = False) -> None:
    """Write a run's log of collectives, messages and computations to ``path`` as JSON.

    If ``by_step`` is set and ``recording`` lists each worker's operations separately, identical steps are stored once.
    """
    data = recording.to_plain() if isinstance(recording, ProgramFile) else serialize_event_log(recording)
    if by_step and isinstance(recording, EventLog):
        steps: dict[tuple[int, ...], int] = {}
        for worker, entry in enumerate(data["workers"]):
            del entry["asked"]
            entry["steps"] = [steps.setdefault(tuple(waves), len(steps)) for _, waves in recording.iter_steps(worker)]
        data["steps"] = list(steps)
    write_text_atomically(path, json.dumps(data))


def read_program(path: Path) -> Recording:
    """Read a run's log of collectives, messages and computations from JSON; raise InputError if missing or damaged."""
    if not path.is_file():
        again = f"{format_command('run', path.with_name('scenario.yaml'))} --set network.KEY=VALUE"
        raise InputError(
            f"got {str(path.parent)!r}, which has no {path.name}: either the run did not finish, or its results "
            "depend on message arrival order and so on the network. Expected a finished run with a "
            f"timing-independent schedule; or train again: `{again}`"
        )
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
        return parse_event_log(data) if "waves" in data else ProgramFile.from_plain(data)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise InputError(f"{path} is damaged ({type(error).__name__}: {error}); run the scenario again") from error


def serialize_event_log(transcript: EventLog) -> dict[str, Any]:
    """Convert the log of the operations that each worker issued in an asynchronous run to JSON-compatible data."""
    workers = [
        {"asked": asked.tolist(), "reports": list(reports.items()), "ended": worker in transcript.ended}
        for worker, (asked, reports) in enumerate(zip(transcript.wave_indices, transcript.reports, strict=True))
    ]
    data: dict[str, Any] = {"waves": list(map(serialize_wave, transcript.waves)), "workers": workers}
    if transcript.in_flight is not None:
        data["cycle"] = list(transcript.in_flight.elements())
    return data


def parse_event_log(data: Any) -> EventLog:
    """Rebuild the log of each worker's operations from JSON; raise ValueError, KeyError or TypeError if invalid."""
    waves = list(map(parse_wave, data["waves"]))
    workers = data["workers"]
    for op in (op for wave in waves for op in wave):
        other = op.to if isinstance(op, SendOp) else op.source if isinstance(op, ReceiveOp) else None
        if other is not None:
            _check_index(other, len(workers), "messages")
        for replica in (parse_axis(op.axis)[1] or ()) if isinstance(op, CollectiveOp) else ():
            _check_index(replica, len(workers), "axis")
    transcript = EventLog(len(workers))
    if "cycle" in data:
        transcript.in_flight = Counter((source, target, tag) for source, target, tag in data["cycle"])
    indices = list(map(transcript.intern_wave, waves))

    def look_up(numbers: Any) -> list[int]:
        return [indices[_check_index(number, len(waves), "asked")] for number in numbers]

    steps = list(map(look_up, data.get("steps", ())))
    for worker, entry in enumerate(workers):
        asked = transcript.wave_indices[worker]
        for step in entry.get("steps", ()):
            asked.extend(steps[_check_index(step, len(steps), "steps")])
        asked.extend(() if "steps" in entry else look_up(entry["asked"]))
        reports = {turn: [(int(step), dict(numbers)) for step, numbers in ended] for turn, ended in entry["reports"]}
        # A launched script's log ends with a whole step, even if the script failed.
        kept = range(len(asked) + bool(entry["ended"] or "steps" in entry))
        transcript.reports[worker].update(sorted((turn, x) for turn, x in reports.items() if x and turn in kept))
        if entry["ended"]:
            transcript.ended.add(worker)
    if any(isinstance(op, StreamOp) for wave in waves for op in wave):
        for step in {tuple(step) for worker in range(len(workers)) for _, step in transcript.iter_steps(worker)}:
            _check_streams([transcript.waves[index] for index in step])
    return transcript


def _check_streams(step: list[WaveOps]) -> None:
    """Raise ValueError if the CUDA stream annotations in one logged step of a user's script are malformed.

    Each entry of ``step`` lists operations that were issued together, and must end with exactly one annotation
    (``StreamOp``). The annotation names the entry's stream and may wait only for earlier entries.
    """
    for number, (*ops, place) in enumerate(step):
        if not isinstance(place, StreamOp) or any(isinstance(op, StreamOp) for op in ops):
            raise ValueError("waves: got a misplaced stream entry; expected exactly one, at the end of each wave")
        if not all(1 <= distance <= number for distance in place.after):
            raise ValueError(f"after: got {list(place.after)} for wave {number} of a step; expected earlier waves")
        for name, known in (("lane", _LANES), ("action", _ACTIONS)):
            if getattr(place, name) not in known:
                raise ValueError(f"{name}: got {getattr(place, name)!r}; expected one of {', '.join(known)}")


def _check_index(value: Any, count: int, where: str) -> int:
    if type(value) is not int or not 0 <= value < count:
        raise ValueError(f"{where}: got {value!r}; expected a number from 0 to {count - 1}")
    return value


def serialize_wave(wave: WaveOps) -> list[dict[str, Any]]:
    """Convert ``wave``, the operations that a worker issued together, to one JSON-compatible dict per operation."""
    return [{"kind": _NAMES[type(op)], **_serialize_fields(op)} for op in wave]


def parse_wave(plain: Any) -> WaveOps:
    """Rebuild a tuple of operations that a worker issued together from ``plain``, one JSON dict per operation."""
    return tuple(map(_parse_op, plain))


def _serialize_fields(op: Any) -> dict[str, Any]:
    # dataclasses.asdict copies every value, which takes seconds for a large model.
    fields = {name: value for name, value in _get_fields(op).items() if value is not None and value != ()}
    for name in fields.keys() & {"encode", "decode"}:
        fields[name] = _serialize_fields(fields[name])
    if "operators" in fields:
        fields["operators"] = op.operators.serialize()
    if "gradients" in fields:
        fields["gradients"] = tuple(map(_get_fields, op.gradients))
    if "scope" in fields:
        fields["scope"] = _get_fields(op.scope)
    if "by_group" in fields:
        fields["by_group"] = tuple(map(_serialize_fields, op.by_group))
    return {**fields, "then": _serialize_fields(op.then)} if "then" in fields else fields


def _get_fields(op: Any) -> dict[str, Any]:
    return {name: getattr(op, name) for name in _TYPES[type(op)]}


def _parse_op(fields: dict[str, Any]) -> Op:
    fields = dict(fields)
    kind = _KINDS[fields.pop("kind")]
    if kind is ReceiveOp:
        fields = {"source": None, "tag": None, **fields}
    for name in ("encode", "decode"):
        if name in fields:
            fields[name] = ComputeOp(**fields[name])
            _check_types(fields[name])
    if "operators" in fields:
        fields["operators"] = PassOperators(**fields["operators"])
        _check_types(fields["operators"])
    if "scope" in fields:
        fields["scope"] = _parse_scope(fields["scope"])
    if "then" in fields:
        fields["then"] = _parse_op({**fields["then"], "kind": "collective"})
    if "by_group" in fields:
        fields["by_group"] = tuple(_parse_op({**entry, "kind": "collective"}) for entry in fields["by_group"])
        if any(
            entry.by_group or (entry.op, entry.axis) != (fields["op"], fields["axis"]) for entry in fields["by_group"]
        ):
            raise ValueError(f"by_group: got other collectives; expected {fields['op']} on {fields['axis']}")
    if "after" in fields:
        fields["after"] = tuple(_check_index(distance, 2**31, "after") for distance in fields["after"])
    if "gradients" in fields:
        fields["gradients"] = tuple(GradientReadiness(**gradient) for gradient in fields["gradients"])
        if fields["gradients"] and not fields.get("number_bytes"):
            raise ValueError(
                "number_bytes: got none although gradients are listed; expected the bytes per gradient element"
            )
        for gradient in fields["gradients"]:
            _check_types(gradient)
            if gradient.numbers < 1 or gradient.done > 1:
                raise ValueError(f"gradients: got {gradient}; expected numbers >= 1 and done <= 1")
    op = kind(**fields)
    _check_types(op)
    if isinstance(op, CollectiveOp):
        for name, value, known in (("op", op.op, (*OPS, *OWNER_OPS)), ("axis", parse_axis(op.axis)[0], AXES)):
            if value not in known:
                raise ValueError(f"{name}: got {getattr(op, name)!r}; expected one of {', '.join(known)}")
    return op


def _parse_scope(fields: dict[str, Any]) -> Scope:
    parameters = tuple(_check_index(index, 2**31, "scope") for index in fields["parameters"])
    scope = Scope(**{**fields, "parameters": parameters, "units": tuple(map(str, fields["units"]))})
    _check_types(scope)
    if not (len(scope.units) == len(parameters) >= scope.grain >= 1 and scope.owners >= 1):
        raise ValueError(f"scope: got {str(fields)[:60]}; expected a unit per parameter, and positive counts")
    return scope


def _check_types(op: Op | GradientReadiness | PassOperators | Scope) -> None:
    for name, kind in _TYPES[type(op)].items():
        value = getattr(op, name)
        if kind in (str, bool):
            valid = isinstance(value, kind)
        elif kind in (int, float):
            valid = type(value) in (int, kind) and 0 <= value <= (2**63 - 1 if kind is int else 1e30)
        else:  # nested operations are checked separately, and a receive's source and tag are optional
            valid = True
        if not valid:
            expected = "a string" if kind is str else "zero or more"
            raise ValueError(f"{name}: got {str(value)[:60]!r}; expected {expected}")
