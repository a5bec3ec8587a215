"""What workers that are never between two steps at once are, as bytes: their part of a checkpoint.

Each is its state after its own last step, and the answers that it has had since: its program, run from there with these
answers, is where it was, to the bit. Beside that there is what they have sent and nobody has yet. As with
:mod:`simdist.engines.checkpoint_state`, bytes are read as weights only.
"""

from __future__ import annotations

import io
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist.codecs import Payload
from simdist.engines.checkpoint_state import plain_data
from simdist.errors import InputError, ProgramError
from simdist.program.requests import Message
from simdist.program.state_serialization import Plain
from simdist.program.transfer_labels import Wire
from simdist.timing.event.types import Place


class Letter(NamedTuple):
    """A message under way; ``key``: whose and the how manieth it is, which keys its noise."""

    payload: Payload
    purpose: str
    wire: Wire
    shape: torch.Size
    dtype: torch.dtype
    key: tuple[int, int]
    tag: str
    note: Any


class SavedWorker(NamedTuple):
    """A worker under way.

    Attributes:
        step: its last one that has ended.
        state: after that, as plain data.
        since: the answers to each wave since then.
        sent: how many messages it has sent in all.
    """

    worker: int
    step: int
    state: Plain
    since: list[tuple[Any, ...]]
    sent: int


@dataclass(frozen=True)
class SavedEvents:
    """Some workers, and what they have sent that is under way: letters or tensors, by where in their programs."""

    workers: list[SavedWorker]
    letters: Mapping[Place, Any]

    def to_bytes(self) -> bytes:
        """Return them as a file of ``torch.save``.

        Raises:
            ProgramError: for an answer or a note that is no plain data.
        """
        workers = [tuple(one._replace(since=[tuple(map(_packed, wave)) for wave in one.since])) for one in self.workers]
        letters = [(tuple(place), _packed(x)) for place, x in self.letters.items()]
        file = io.BytesIO()
        torch.save({"events": workers, "letters": letters}, file)
        return file.getvalue()

    @classmethod
    def from_bytes(cls, data: bytes) -> SavedEvents:
        """Read them; tensors are placed on the CPU.

        Raises:
            InputError: for anything that :meth:`to_bytes` has not written.
        """
        found = plain_data(data)
        try:
            workers = [SavedWorker(*one) for one in found["events"]]
            return cls(
                [one._replace(since=[tuple(map(_unpacked, wave)) for wave in one.since]) for one in workers],
                {Place(*place): _unpacked(x) for place, x in found["letters"]},
            )
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise InputError("got states of another kind of schedule; expected those of workers that differ") from error


#: handles on what has been handed in and not taken, by the place of who did
Parcels: TypeAlias = Mapping[Place, Any]

_KINDS: dict[str, type] = {"letter": Letter, "message": Message}


def _packed(value: Any) -> Any:
    """Return an answer, or what is under way, as plain data."""
    if isinstance(value, Letter):
        return "letter", *value._replace(note=_checked(value.note))
    if isinstance(value, Message):
        return "message", value.source, value.tag, value.tensor.detach(), _checked(value.note)
    return value if value is None else value.detach()


def _unpacked(value: Any) -> Any:
    return _KINDS[value[0]](*value[1:]) if isinstance(value, tuple) else value


def _checked(note: Any) -> Any:
    """Return a message's note, which comes back as it is.

    Raises:
        ProgramError: when it would not.
    """
    if note is None or type(note) in (bool, int, float, str) or isinstance(note, Tensor):
        return note
    if type(note) in (tuple, list):
        return type(note)(map(_checked, note))
    if type(note) is dict:
        return {_checked(key): _checked(value) for key, value in note.items()}
    raise ProgramError(
        f"got a message's note of type {type(note).__name__}, which a checkpoint cannot hold; expected numbers, text, "
        "tensors, None, or tuples, lists and dicts of these"
    )
