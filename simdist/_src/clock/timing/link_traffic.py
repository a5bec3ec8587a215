"""Counting of the bytes that cross the links of one bandwidth setting, by default ``network.bandwidth``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property

import numpy as np

from simdist._src.clock.communication.algorithms.transfers import Phase
from simdist._src.clock.communication.ledger import LedgerEntry
from simdist._src.clock.network.bottleneck_links import LinkCut
from simdist._src.clock.network.network import Index, Network
from simdist._src.clock.network.topology import Topology, find_links
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.shared_results import SharedResults


class LinkTraffic:
    """Counter of a run's logged bytes that cross the links whose rate is given by one bandwidth setting.

    A message counts once, however many of these links are on its route, so the sum never exceeds the bytes sent.

    Args:
        topology: the settings that ``network`` was built from.
        mesh: number of replicas, of shards and optionally of stages.
        key: name of that setting, or the indices of the links. The default, ``bandwidth``, selects the links that
            reports call the slow links.
        shared: results from networks that differ from this one only in their link capacities.
    """

    def __init__(
        self,
        topology: Topology,
        network: Network,
        mesh: tuple[int, ...],
        key: str | frozenset[int] = "bandwidth",
        shared: SharedResults | None = None,
    ) -> None:
        self._network = network
        self._links = find_links(topology, network, key) if isinstance(key, str) else key
        self._groups = MeshGroups(mesh)
        self._senders: dict[bytes, Index] = {}
        # The values keep the entries alive, so that their keys stay valid.
        self._counts = (shared or SharedResults()).link_bytes.setdefault(self._links, {})

    @cached_property
    def _cut(self) -> LinkCut:
        return LinkCut(self._network, self._links)

    @property
    def has_links(self) -> bool:
        """Whether the chosen bandwidth setting determines the rate of any link."""
        return bool(self._links)

    def count(self, entry: LedgerEntry) -> int:
        """Return the bytes of one logged collective or message that cross the links of the chosen setting."""
        key = entry.routing_key
        if key not in self._counts:
            self._counts[key] = entry, self._count_entry(self._cut, entry) if self._links else 0
        return self._counts[key][1]

    def count_per_step(self, transfers: Iterable[tuple[LedgerEntry, int]], steps: int) -> float | None:
        """Return the bytes per training step, summed over workers, that cross the chosen setting's links.

        Returns None if the setting determines the rate of no link.

        Args:
            transfers: each distinct transfer and its count, from
                :meth:`simdist._src.clock.communication.ledger.Ledger.count_transfers`.
        """
        if not self.has_links:
            return None
        total = sum(rows * self.count(entry) for entry, rows in transfers)
        return total / steps if steps else 0.0

    def _count_entry(self, cut: LinkCut, entry: LedgerEntry) -> int:
        if entry.op == "send":
            return entry.sent_bytes_total if cut.crosses(*entry.workers) else 0
        groups = np.array([entry.workers]) if entry.workers else self._groups.index[entry.axis]
        if cut.separates(groups):
            return entry.sent_bytes_total
        # Equivalent groups share one plan object, and hashing a plan is linear in the size of its group.
        by_plan: dict[int, list[int]] = defaultdict(list)
        for index, plan in enumerate(entry.plans):
            by_plan[id(plan)].append(index)
        return sum(
            self._count_phase(cut, phase, groups[indices])
            for indices in by_plan.values()
            for phase in entry.plans[indices[0]].phases(entry.op, entry.payload_bytes, entry.group_size, entry.root)
        )

    def _count_phase(self, cut: LinkCut, phase: Phase, groups: Index) -> int:
        if phase.exchange is not None:
            return sum(int(self._count_senders(cut, group) @ phase.exchange) for group in groups)
        return sum(
            int(cut.mask_pairs(groups[:, source], groups[:, target]).sum(axis=0) @ size)
            for source, target, size in phase.sum_messages()
        )

    def _count_senders(self, cut: LinkCut, group: Index) -> Index:
        key = group.tobytes()
        if key not in self._senders:
            self._senders[key] = cut.count_senders(group)
        return self._senders[key]
