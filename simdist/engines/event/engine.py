"""Who holds workers that talk at different times."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from torch import Tensor

from simdist.engines.checkpoint_state import SavedPart
from simdist.engines.codec_selection import Wiring
from simdist.engines.engine import Holder, peak_rss_bytes
from simdist.engines.event.block import Asked, Delivery, EventBlock, Script
from simdist.engines.event.checkpoint_state import Parcels
from simdist.engines.inline import inline_worker
from simdist.program import MeshShape, Worker


class EventEngine(Holder):
    """Holds all the coroutines of a run whose workers talk at different times."""

    @abstractmethod
    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None]) -> list[Asked]:
        """Resume some workers with their answers and return what each asks next, in worker order."""

    @abstractmethod
    def save(self, parcels: Parcels) -> Iterator[SavedPart]:
        """Yield where all workers are, block by block, and what is under way.

        Raises:
            ProgramError: for a program whose state is no plain data (see :mod:`simdist.program.state_serialization`).
        """

    @abstractmethod
    def restore(self, parts: Sequence[SavedPart]) -> Parcels:
        """Go on from what :meth:`save` gave, and return handles on what was under way.

        Raises:
            InputError: when that was another program.
        """

    @abstractmethod
    def parameters(self) -> dict[str, Tensor] | None:
        """Return the full parameters after the end; None where no worker had them."""


class LocalEventEngine(EventEngine):
    """All coroutines in this process; ``handle`` makes a worker from the mesh, its index and the seed."""

    def __init__(
        self,
        script: Script,
        mesh: MeshShape,
        wiring: Wiring,
        seed: int,
        handle: Callable[[MeshShape, int, int], Worker] = inline_worker,
    ) -> None:
        self._all = range(mesh.workers)
        self._make = partial(EventBlock, script, [handle(mesh, index, seed) for index in self._all], wiring)
        self._block: EventBlock | None = None

    @property
    def block(self) -> EventBlock:
        assert self._block is not None, "start() comes first"
        return self._block

    def start(self) -> None:
        self._block = self._make()

    def resume(self, deliveries: Mapping[int, tuple[Delivery, ...] | None]) -> list[Asked]:
        return self.block.resume(deliveries)

    def save(self, parcels: Parcels) -> Iterator[SavedPart]:
        yield SavedPart(self._all, self.block.save(parcels))

    def restore(self, parts: Sequence[SavedPart]) -> Parcels:
        return self.block.restore([part.data for part in parts])

    def parameters(self) -> dict[str, Tensor] | None:
        return self.block.parameters()

    def peak_rss_bytes(self) -> int:
        return peak_rss_bytes()

    def close(self) -> None:
        if self._block is not None:
            self._block.close()
