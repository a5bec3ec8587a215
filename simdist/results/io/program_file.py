"""``program.json``: what a run asked for, so that it can be priced again without training.

Where all workers ask for the same, equal steps are stored once: ``structures`` lists the distinct ones, ``steps`` names
one per step. Else equal waves are: ``waves`` lists them, ``workers`` has which each worker asked for, and its reports.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeAlias, get_type_hints

from simdist.communication.algorithms.base import OPS
from simdist.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, SleepOp, StepOps, WaveOps
from simdist.communication.event_log import Transcript, Turn
from simdist.compute_types import Gradient
from simdist.errors import InputError, command
from simdist.results.io.atomic import aside

Op: TypeAlias = "CollectiveOp | ComputeOp | SleepOp | SendOp | ReceiveOp"

_KINDS: dict[str, type[Op]] = {
    "collective": CollectiveOp,
    "compute": ComputeOp,
    "sleep": SleepOp,
    "send": SendOp,
    "receive": ReceiveOp,
}
_NAMES = {kind: name for name, kind in _KINDS.items()}
_TYPES = {kind: get_type_hints(kind) for kind in (*_NAMES, Gradient)}
_AXES = ("replicas", "shards", "workers")


class ProgramFile:
    """The recorded steps of a run, in order."""

    def __init__(self) -> None:
        self._numbers: dict[StepOps, int] = {}
        self.steps: list[int] = []

    def add(self, ops: StepOps) -> None:
        self.steps.append(self._numbers.setdefault(ops, len(self._numbers)))

    def ops(self) -> list[StepOps]:
        """Return the descriptors of every step."""
        structures = list(self._numbers)
        return [structures[number] for number in self.steps]

    def to_plain(self) -> dict[str, Any]:
        """Return the recording as plain data."""
        return {"structures": [list(map(_plain_wave, ops)) for ops in self._numbers], "steps": self.steps}

    @classmethod
    def from_plain(cls, data: Any) -> ProgramFile:
        """Return what plain data describes; raise ValueError, KeyError or TypeError where they do not."""
        structures = [tuple(map(_wave, waves)) for waves in data["structures"]]
        if any(isinstance(op, (SendOp, ReceiveOp)) for ops in structures for wave in ops for op in wave):
            raise ValueError("got messages between workers in steps of all; expected collectives")
        found = cls()
        for number in data["steps"]:
            found.add(structures[_number(number, len(structures), "steps")])
        return found


#: what a run has recorded: steps of all workers, or turns of each
Recording: TypeAlias = "ProgramFile | Transcript"


def write_program(path: Path, recording: Recording) -> None:
    """Write ``program.json``."""
    data = recording.to_plain() if isinstance(recording, ProgramFile) else _plain_transcript(recording)
    with aside(path) as draft:
        draft.write_text(json.dumps(data), encoding="utf-8")


def read_program(path: Path) -> Recording:
    """Read what a run has recorded.

    Raises:
        InputError: when the file is missing or damaged.
    """
    if not path.is_file():
        again = f"{command('run', path.with_name('scenario.yaml'))} --set network.KEY=VALUE"
        raise InputError(
            f"got {str(path.parent)!r}, which has no {path.name}: it was not finished, or its workers took what "
            "arrived first, so that under another network they would have learned otherwise. Expected a finished run "
            f"of another schedule; or train again: `{again}`"
        )
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
        return _transcript(data) if "waves" in data else ProgramFile.from_plain(data)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise InputError(f"{path} is damaged ({type(error).__name__}: {error}); run the scenario again") from error


def _plain_transcript(transcript: Transcript) -> dict[str, Any]:
    workers = [
        {"asked": asked.tolist(), "reports": list(reports.items()), "ended": worker in transcript.ended}
        for worker, (asked, reports) in enumerate(zip(transcript.asked, transcript.reports, strict=True))
    ]
    return {"waves": list(map(_plain_wave, transcript.waves)), "workers": workers}


def _transcript(data: Any) -> Transcript:
    waves, workers = list(map(_wave, data["waves"])), data["workers"]
    for op in (op for wave in waves for op in wave):
        other = op.to if isinstance(op, SendOp) else op.source if isinstance(op, ReceiveOp) else None
        if other is not None:
            _number(other, len(workers), "messages")
    found = Transcript(len(workers))
    for wave in waves:
        found.number(wave)
    for worker, one in enumerate(workers):
        reports = {turn: [(int(step), dict(numbers)) for step, numbers in ended] for turn, ended in one["reports"]}
        for turn, number in enumerate(one["asked"]):
            found.add(worker, Turn(reports.get(turn, ()), waves[_number(number, len(waves), "asked")]))
        if one["ended"]:
            found.add(worker, Turn(reports.get(len(one["asked"]), ()), None))
    return found


def _number(value: Any, count: int, where: str) -> int:
    if type(value) is not int or not 0 <= value < count:
        raise ValueError(f"{where}: got {value!r}; expected a number from 0 to {count - 1}")
    return value


def _plain_wave(wave: WaveOps) -> list[dict[str, Any]]:
    return [{"kind": _NAMES[type(op)], **_given(op)} for op in wave]


def _wave(plain: Any) -> WaveOps:
    return tuple(map(_op, plain))


def _given(op: Any) -> dict[str, Any]:
    found = {name: value for name, value in asdict(op).items() if value not in (None, ())}
    return {**found, "then": _given(op.then)} if "then" in found else found


def _op(fields: dict[str, Any]) -> Op:
    fields = dict(fields)
    kind = _KINDS[fields.pop("kind")]
    if kind is ReceiveOp:
        fields = {"source": None, "tag": None, **fields}
    for name in ("encode", "decode"):
        if name in fields:
            fields[name] = ComputeOp(**fields[name])
            _check(fields[name])
    if "then" in fields:
        fields["then"] = _op({**fields["then"], "kind": "collective"})
    if "gradients" in fields:
        fields["gradients"] = tuple(Gradient(**gradient) for gradient in fields["gradients"])
        if fields["gradients"] and not fields.get("number_bytes"):
            raise ValueError("number_bytes: got none beside gradients; expected bytes of each of their numbers")
        for gradient in fields["gradients"]:
            _check(gradient)
            if gradient.numbers < 1 or gradient.done > 1:
                raise ValueError(f"gradients: got {gradient}; expected one number or more, done after a share up to 1")
    op = kind(**fields)
    _check(op)
    if isinstance(op, CollectiveOp):
        for name, known in (("op", OPS), ("axis", _AXES)):
            if getattr(op, name) not in known:
                raise ValueError(f"{name}: got {getattr(op, name)!r}; expected one of {', '.join(known)}")
    return op


def _check(op: Op | Gradient) -> None:
    for name, kind in _TYPES[type(op)].items():
        value = getattr(op, name)
        if kind is str:
            right = isinstance(value, str)
        elif kind is bool:
            right = isinstance(value, bool)
        elif kind in (int, float):
            right = type(value) in (int, kind) and 0 <= value <= (2**63 - 1 if kind is int else 1e30)
        else:  # encode, decode and gradients, checked by themselves, and what a receive may leave open
            right = True
        if not right:
            raise ValueError(f"{name}: got {str(value)[:60]!r}; expected {'a text' if kind is str else 'zero or more'}")
