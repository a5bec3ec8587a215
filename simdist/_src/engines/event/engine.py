"""Engines for asynchronous workers, which are resumed individually by the event loop."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from torch import Tensor

from simdist._src.base.files.block_files import StoredBlock, write_blocks
from simdist._src.engines.checkpoint_state import SerializedBlock
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.engine import BaseEngine, peak_rss_bytes
from simdist._src.engines.event.block import Delivery, EventBlock, ProgramSpec, WorkerOutput, make_event_block
from simdist._src.engines.event.checkpoint_state import PayloadRefs
from simdist._src.worker.program import MeshShape


class EventEngine(BaseEngine):
    """An engine that hosts the worker coroutines of an event-driven run."""

    @abstractmethod
    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None], timed: bool = True) -> list[WorkerOutput]:
        """Resume workers with the data they were waiting for and return their next requests, in worker order.

        See :meth:`EventBlock.resume` for ``timed``.
        """

    @abstractmethod
    def save(self, payload_refs: PayloadRefs) -> Iterator[SerializedBlock]:
        """Yield the serialized workers and their in-flight payloads, one process's workers at a time.

        Raises:
            ProgramError: If a state cannot be converted to plain data (see :mod:`simdist.program.state_serialization`).
        """

    def write(self, payload_refs: PayloadRefs, folder: Path) -> list[tuple[range, StoredBlock]]:
        """Store the states of :meth:`save` in ``folder``, and return where each range of workers is."""
        return write_blocks(folder, self.save(payload_refs))

    @abstractmethod
    def restore(self, parts: Sequence[SerializedBlock], last: int | None = None, replay: bool = True) -> PayloadRefs:
        """Restore the output of :meth:`save` and return references to the in-flight payloads.

        Args:
            last: The step after which workers end and provide :meth:`parameters`, if not the run's last. With it,
                ``parts`` may be empty to start from step 1.
            replay: Whether workers return to where they were saved, or only to the end of their last completed step.

        Raises:
            InputError: If the states were saved by a different program.
        """

    @abstractmethod
    def parameters(self) -> dict[str, Tensor] | None:
        """Return the final full parameters, or None if no worker provides them."""


class LocalEventEngine(EventEngine):
    """An event-driven engine that runs all workers in the current process."""

    def __init__(self, script: ProgramSpec, mesh: MeshShape, wiring: WireCodecs, seed: int) -> None:
        self._all = range(mesh.workers)
        self._make = partial(make_event_block, script, mesh, self._all, wiring, seed)
        self._block: EventBlock | None = None

    @property
    def block(self) -> EventBlock:
        assert self._block is not None, "call start() first"
        return self._block

    def start(self) -> None:
        self._block = self._make()

    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None], timed: bool = True) -> list[WorkerOutput]:
        return self.block.resume(deliveries, timed)

    def save(self, payload_refs: PayloadRefs) -> Iterator[SerializedBlock]:
        yield SerializedBlock(self._all, self.block.save(payload_refs))

    def restore(self, parts: Sequence[SerializedBlock], last: int | None = None, replay: bool = True) -> PayloadRefs:
        return self.block.restore([part.data for part in parts], last, replay)

    def parameters(self) -> dict[str, Tensor] | None:
        return self.block.parameters()

    def peak_rss_bytes(self) -> int:
        return peak_rss_bytes()

    def close(self) -> None:
        if self._block is not None:
            self._block.close()
