"""Serialization of checkpoint state for asynchronous workers, which have no common step boundary.

Each worker is saved as its state after its last completed step plus the request results received since. Replaying its
program with those results restores it exactly. In-flight payloads are saved as well. As in
:mod:`simdist._src.engines.checkpoint_state`, files are loaded with ``weights_only=True``.
"""

from __future__ import annotations

import io
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.errors import InputError, ProgramError
from simdist._src.clock.timing.event.types import OpPosition
from simdist._src.engines.checkpoint_state import move_cpu_checkpoint
from simdist._src.worker.codecs import Payload
from simdist._src.worker.program.requests import Message
from simdist._src.worker.program.state_serialization import PlainData
from simdist._src.worker.program.transfer_labels import Wire


class EncodedMessage(NamedTuple):
    """An encoded point-to-point message in flight. ``key`` is (sender, sequence number) and seeds the codec noise."""

    payload: Payload
    purpose: str
    wire: Wire
    shape: torch.Size
    dtype: torch.dtype
    key: tuple[int, int]
    tag: str
    note: Any


class SavedWorker(NamedTuple):
    """The checkpoint state of one asynchronous worker.

    Attributes:
        step: The last completed step.
        state: The program state after that step, as plain data.
        since: The results of the requests issued since that step, one tuple per suspension of the worker.
        sent: Total number of messages that the worker has sent.
        gradients: For each forward and backward pass since that step, its result as plain data if it was batched with
            those of other workers, and otherwise None. A batched whole step has its state, report and requests here.
        offering: Whether the worker waits for a further such pass.
    """

    worker: int
    step: int
    state: PlainData
    since: list[tuple[Any, ...]]
    sent: int
    gradients: Sequence[Any] = ()
    offering: bool = False


@dataclass(frozen=True)
class SavedEventBlock:
    """The checkpoint state of the asynchronous workers that one process hosts.

    ``letters`` contains their in-flight messages and collective inputs, keyed by the request that sent them.
    """

    workers: list[SavedWorker]
    letters: Mapping[OpPosition, Any]

    def to_bytes(self) -> bytes:
        """Serialize the workers and their in-flight messages with ``torch.save``.

        Raises:
            ProgramError: If a request result or a message note is not plain data.
        """
        workers = [
            tuple(worker._replace(since=[tuple(map(_pack, wave)) for wave in worker.since])) for worker in self.workers
        ]
        letters = [(tuple(place), _pack(x)) for place, x in self.letters.items()]
        file = io.BytesIO()
        torch.save({"events": workers, "letters": letters}, file)
        return file.getvalue()

    @classmethod
    def from_plain(cls, saved: Any, device: torch.device) -> SavedEventBlock:
        """Return the block for an archive's plain data, or raise InputError if that is something else."""
        saved = move_cpu_checkpoint(saved, device)
        with _reject_other_schedules():
            workers = [SavedWorker(*worker) for worker in saved["events"]]
            return cls(
                [worker._replace(since=[tuple(map(_unpack, wave)) for wave in worker.since]) for worker in workers],
                {OpPosition(*place): _unpack(x) for place, x in saved["letters"]},
            )


def select_event_workers(saved: Any, workers: Container[int]) -> Any:
    """Reduce the plain data of a :class:`SavedEventBlock` to some workers and the payloads that they have sent."""
    with _reject_other_schedules():
        return {
            "events": [worker for worker in saved["events"] if SavedWorker(*worker).worker in workers],
            "letters": [(place, x) for place, x in saved["letters"] if OpPosition(*place).worker in workers],
        }


@contextmanager
def _reject_other_schedules() -> Iterator[None]:
    try:
        yield
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise InputError("got states of another kind of schedule; expected states of a non-uniform schedule") from error


#: References to in-flight payloads, keyed by the request that sent them.
PayloadRefs: TypeAlias = Mapping[OpPosition, Any]

_KINDS: dict[str, type] = {"letter": EncodedMessage, "message": Message}


def _pack(value: Any) -> Any:
    """Convert a request result or an in-flight payload to plain data."""
    if isinstance(value, EncodedMessage):
        return "letter", *value._replace(note=_validate_note(value.note))
    if isinstance(value, Message):
        return "message", value.source, value.tag, value.tensor.detach(), _validate_note(value.note)
    return value if value is None or isinstance(value, float) else value.detach()


def _unpack(value: Any) -> Any:
    return _KINDS[value[0]](*value[1:]) if isinstance(value, tuple) else value


def _validate_note(note: Any) -> Any:
    """Return a message's user-defined header (``note``) after checking that a checkpoint can restore it unchanged.

    Raises:
        ProgramError: If the note contains an unsupported type.
    """
    if note is None or type(note) in (bool, int, float, str) or isinstance(note, Tensor):
        return note
    if type(note) in (tuple, list):
        return type(note)(map(_validate_note, note))
    if type(note) is dict:
        return {_validate_note(key): _validate_note(value) for key, value in note.items()}
    raise ProgramError(
        f"got a message note of type {type(note).__name__}, which a checkpoint cannot hold; expected numbers, "
        "strings, tensors, None, or tuples, lists and dicts of these"
    )
