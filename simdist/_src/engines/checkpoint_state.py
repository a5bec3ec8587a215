"""Serialization of worker states for checkpoints of synchronous runs, which are taken between steps.

Random streams are keyed by (seed, purpose, worker, step), so the step number is their entire state. Only the program
states remain to be saved, and :mod:`simdist.program.state_serialization` converts them to plain data. Files are loaded
with ``weights_only=True``, so reading one never executes code.

``torch.save`` records each tensor's device, so a resumed GPU run keeps on the CPU exactly what was there before, such
as Adam's step counter. Any checkpoint can also be read on the CPU, and resumed on another device.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import IO, Any, Literal, NamedTuple, Protocol, cast

import torch

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.files.block_files import StoredBlock
from simdist._src.engines.archive_outline import ArchiveOutline
from simdist._src.worker.program.state_serialization import CPU, PlainData, find_device

#: Whether a block saves one state per worker, or one state with leading worker axes for a stacked cohort.
StateForm = Literal["workers", "cohort"]
#: The output of ``torch.save``, in memory or in a checkpoint's folder.
Archive = bytes | StoredBlock
#: Loading to this device gives the structure of a state, and reads none of its tensors.
META = torch.device("meta")
#: Reduces an archive's plain data to what a range of workers needs.
WorkerSelector = Callable[[Any, range], Any]


class SerializedBlock(NamedTuple):
    """The bytes of a serialized :class:`SavedBlock`, and the range of workers whose states they contain."""

    workers: range
    data: Archive


class StateSource(Protocol):
    """An engine, or the states that one has saved."""

    def save(self) -> Iterator[SerializedBlock]: ...


@dataclass(frozen=True)
class SavedBlock:
    """The states of a contiguous range of workers after a step.

    Attributes:
        workers: The worker indices.
        form: ``workers`` if ``states`` has one entry per worker; ``cohort`` if one entry stacks all of them.
        states: The states, as plain data.
    """

    workers: range
    form: StateForm
    states: list[PlainData]

    def to_bytes(self) -> bytes:
        file = io.BytesIO()
        self.write(file)
        return file.getvalue()

    def write(self, file: IO[bytes]) -> None:
        first = self.workers.start
        end = self.workers.stop
        torch.save({"workers": [first, end], "form": self.form, "states": self.states}, file)

    @classmethod
    def from_bytes(cls, data: Archive, device: torch.device = CPU) -> SavedBlock:
        """Load worker states that :meth:`to_bytes` serialized, placing the tensors saved from a GPU on ``device``.

        Raises:
            InputError: If ``data`` was not written by :meth:`to_bytes`.
        """
        return cls.from_plain(load_plain_data(data, device))

    @classmethod
    def from_plain(cls, saved: Any) -> SavedBlock:
        """Return the block for an archive's plain data, or raise InputError if that is something else."""
        try:
            first, end = saved["workers"]
            return cls(range(first, end), cast(StateForm, saved["form"]), list(saved["states"]))
        except (ValueError, KeyError, TypeError) as error:
            raise InputError(
                f"got a saved block of workers with missing or invalid fields ({type(error).__name__})"
            ) from error


def select_workers(saved: Any, workers: range) -> Any:
    """The :data:`WorkerSelector` of a :class:`SavedBlock`. A stacked cohort cannot be divided."""
    block = SavedBlock.from_plain(saved)
    if block.form == "cohort":
        return saved
    first = max(workers.start, block.workers.start)
    end = max(first, min(workers.stop, block.workers.stop))
    states = block.states[first - block.workers.start : end - block.workers.start]
    return {"workers": [first, end], "form": block.form, "states": states}


def load_plain_data(data: Archive, device: torch.device = CPU) -> Any:
    """Load ``torch.save`` output with ``weights_only=True``, placing the tensors saved from a GPU on ``device``.

    Raises:
        InputError: If ``data`` is not ``torch.save`` output, or contains more than plain data.
    """
    with _reject_other_data(), data.open() if isinstance(data, StoredBlock) else io.BytesIO(data) as file:
        place = META if device == META else partial(_place_storage, device)
        return torch.load(file, map_location=place, weights_only=True)


def load_workers(blocks: Sequence[Archive], workers: range, select: WorkerSelector, device: torch.device) -> list[Any]:
    """Like :func:`load_plain_data` of each block, but read only the large tensors of ``workers``, and each once."""
    known: dict[str, memoryview] = {}

    def load(data: Archive) -> Any:
        if not (isinstance(data, StoredBlock) and data.parts):
            return select(load_plain_data(data, device), workers)
        with _reject_other_data():
            outline = ArchiveOutline(data)
            return outline.read(select(outline.plain, workers), partial(_place_storage, device), known)

    return [load(data) for data in blocks]


def _place_storage(device: torch.device, storage: Any, saved_from: str) -> Any:
    return storage if saved_from == "cpu" or device == CPU else storage.to(device=device)


@contextmanager
def _reject_other_data() -> Iterator[None]:
    try:
        yield
    except torch.OutOfMemoryError, SimdistError:  # a RunError is a RuntimeError, but here the download has failed
        raise
    except (RuntimeError, ValueError, KeyError, TypeError, EOFError, pickle.UnpicklingError) as error:
        # Omit torch's message, which recommends loading the file unsafely.
        raise InputError(
            f"got a block of workers that cannot be read as plain data ({type(error).__name__})"
        ) from error


def move_cpu_checkpoint(plain: Any, device: torch.device) -> Any:
    """Move plain data that a CPU run saved to ``device``, and return data that a GPU run saved unchanged.

    A CPU run does not record which tensors belong on the host. As in ``torch.optim.Optimizer.load_state_dict``, all
    tensors move except those under the key ``step``.
    """

    def move(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: item if key == "step" else move(item) for key, item in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(move, value))
        return value.to(device) if isinstance(value, torch.Tensor) else value

    return move(plain) if device != CPU and find_device(plain) == CPU else plain


def select_saved_states(
    blocks: Sequence[Archive], workers: range, form: StateForm, device: torch.device = CPU
) -> list[PlainData]:
    """Return the states of ``workers`` from a checkpoint's serialized parts (``blocks``), for a run on ``device``.

    States saved per worker can be resumed with any assignment of workers to processes. States saved as stacked tensors
    (``form="cohort"``) require the same worker range.

    Raises:
        InputError: If the states were saved in a different form, or a worker's state is missing.
    """
    saved = [SavedBlock.from_plain(plain) for plain in load_workers(blocks, workers, select_workers, device)]
    other = next((block for block in saved if block.form != form), None)
    if other is not None:
        written = _describe_form(other.form)
        current = _describe_form(form)
        raise InputError(
            f"the checkpoint was written by {written}; expected the same kind of engine to resume it, got {current}"
        )
    if form == "cohort":
        same = [block for block in saved if block.workers == workers]
        if len(same) != 1:
            known = ", ".join(f"{block.workers[0]} to {block.workers[-1]}" for block in saved)
            raise InputError(
                f"the checkpoint holds stacked cohorts of the workers {known}; got a cohort of the workers "
                f"{workers[0]} to {workers[-1]}, expected the same number of actors as when it was written"
            )
        return [move_cpu_checkpoint(state, device) for state in same[0].states]
    states = {worker: state for block in saved for worker, state in zip(block.workers, block.states, strict=True)}
    missing = [worker for worker in workers if worker not in states]
    if missing:
        raise InputError(
            f"the checkpoint lacks worker {missing[0]} and {len(missing) - 1} more: it belongs to a different run"
        )
    return [move_cpu_checkpoint(states[worker], device) for worker in workers]


def _describe_form(form: StateForm) -> str:
    return "stacked cohorts (engine.name or engine.block 'stacked')" if form == "cohort" else "unstacked workers"
