"""An event clock that simulates one worker of each symmetric class, and can skip periods that repeat."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import numpy as np

from simdist._src.clock.communication.algorithms.base import Collectives
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.event.collective_transfers import CollectiveKey, CollectiveLauncher
from simdist._src.clock.timing.event.mailbox import PendingMessage
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.event.worker_roles import AsymmetryError, WorkerRoles
from simdist._src.clock.timing.event.worker_symmetry import WorkerSymmetry
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.overlap import Overlap


class ReducedClock(EventClock):
    """An :class:`EventClock` to which only the keys of ``members`` submit, and which answers for all.

    Its events name only these workers, and their times leave out the skipped periods. It raises
    :class:`AsymmetryError` if a worker issues a collective that ``roles`` does not list.

    Args:
        roles: the workers' programs, or None to simulate all workers.

    Attributes:
        symmetry: the classes of workers, or None if all are simulated.
        members: the workers that each simulated one stands for.
    """

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, ...],
        collectives: Collectives,
        compute: ComputeModel,
        overlap: Overlap,
        graphs: GraphCache,
        roles: WorkerRoles | None,
    ) -> None:
        planner = AlgorithmSelector(network, mesh, collectives)
        self.is_stationary = compute.stragglers is None and not network.varies
        #: Whether messages wait for their receives, with a skew that depends on the workers' indices.
        self.has_rendezvous = collectives.meets is not None
        self.has_slow_start = network.first_window < np.inf
        self.symmetry: WorkerSymmetry | None = None
        if roles is not None and self.is_stationary and not (self.has_rendezvous and roles.has_messages):
            with suppress(AsymmetryError):
                self.symmetry = WorkerSymmetry(roles, network, planner, compute)
        carrier = SimulatedTransport(self.symmetry or network)
        super().__init__(network, mesh, collectives, compute, None, carrier, overlap, planner=planner, graphs=graphs)
        self._representative = self.symmetry.representative if self.symmetry else range(network.workers)
        self.members: dict[int, list[int]] = {}
        for worker, first in enumerate(self._representative):
            self.members.setdefault(first, []).append(worker)
        self._skipped_seconds = 0.0

    def clock(self, worker: int) -> float:
        return super().clock(self._representative[worker]) + self._skipped_seconds

    def compute_seconds(self, worker: int) -> float:
        return super().compute_seconds(self._representative[worker])

    def hidden_seconds(self, worker: int) -> float:
        return super().hidden_seconds(self._representative[worker])

    def measure_usage(self) -> Floats:
        """Return the compute and hidden seconds of each simulated worker so far; shape [simulated, 2]."""
        return np.array([(self._usage[worker].busy, self._usage[worker].hidden) for worker in self.members])

    def list_pending_messages(self) -> Iterator[PendingMessage]:
        """Yield the messages that have been sent but not received."""
        return self._mailbox.list_pending()

    def skip(self, seconds: float, usage: Floats) -> None:
        """Add a time that is not simulated, with the increase of :meth:`measure_usage` in it."""
        self._skipped_seconds += seconds
        for worker, (busy, hidden) in zip(self.members, usage.tolist(), strict=True):
            self._usage[worker].busy += busy
            self._usage[worker].hidden += hidden

    def _list_ranks(self, axis: str, worker: int) -> tuple[int, ...]:
        return self.symmetry.get_ranks(axis, worker) if self.symmetry else super()._list_ranks(axis, worker)

    def _make_launcher(self) -> CollectiveLauncher:
        return _ReducedLauncher(self._planner, self._carrier, self._count_in_flight, self.symmetry)


class _ReducedLauncher(CollectiveLauncher):
    """Sends one message of each class, and times a group of any size in closed form while it is alone."""

    def __init__(
        self,
        planner: AlgorithmSelector,
        carrier: SimulatedTransport,
        on_wire: Callable[[int, int], None],
        symmetry: WorkerSymmetry | None,
    ) -> None:
        super().__init__(planner, carrier, on_wire)
        self._symmetry = symmetry

    def _can_defer(self, axis: str, group: Sequence[int]) -> bool:
        return self._symmetry is None or self._symmetry.is_unique(self._symmetry.get_channel(axis, group[0]))

    def _send(self, key: CollectiveKey, group: Sequence[int], over: Callable[[], None]) -> None:
        if self._symmetry is None:
            super()._send(key, group, over)
            return
        segments = self._symmetry.build_pipeline(self._symmetry.get_channel(key[0], group[0]), key[1:])
        self._carrier.send_collective(segments, over)
