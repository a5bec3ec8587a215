"""The bytes that each link carries in each step, from the ledger's entries and the routes alone."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from itertools import chain

import numpy as np

from simdist._src.clock.communication.algorithms import Plan
from simdist._src.clock.communication.algorithms.transfers import Messages
from simdist._src.clock.communication.ledger import LedgerEntry
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Index, Network
from simdist._src.worker.program.mesh_shape import MeshShape

#: If each rank sends to all others, only the messages of so many ranks count, since all would take too long to route.
_MAX_SENDERS = 8

#: Each distinct algorithm of a collective, with the indices of the process groups that use it.
_Plans = tuple[tuple[Plan, tuple[int, ...]], ...]


class LinkLoads:
    """The bytes on each link. They may be undercounted, and without ``is_exact`` also slightly overcounted.

    Args:
        steps: the transfers of each step. Equal steps should be one object.
        is_exact: whether each size of a collective is routed, instead of scaling the bytes of one size.

    Attributes:
        totals: the bytes of all steps: [links].
    """

    def __init__(
        self, steps: Sequence[Sequence[LedgerEntry]], network: Network, mesh: MeshShape, is_exact: bool = False
    ) -> None:
        self._network = network
        self._mesh = mesh
        self._is_exact = is_exact
        self._kinds: dict[Hashable, int] = {}
        #: For each kind of transfer, the bytes per payload byte on each link that it uses.
        self._shares: list[dict[int, float]] = []
        self._by_link: dict[int, Floats] = {}
        distinct = {id(entries): entries for entries in steps}
        numbers = {key: number for number, key in enumerate(distinct)}
        self._order = np.array([numbers[id(entries)] for entries in steps], dtype=np.intp)
        entries = {id(entry): entry for entry in chain.from_iterable(distinct.values())}
        plans = {key: _number_plans(plans) for key, plans in {id(x.plans): x.plans for x in entries.values()}.items()}
        #: The algorithms that occur for each collective.
        self._choices: dict[Hashable, set[_Plans]] = defaultdict(set)
        for entry in entries.values() if is_exact else ():
            self._choices[entry.op, entry.axis, entry.root, entry.workers].add(plans[id(entry.plans)])
        kinds = {key: self._find_kind(entry, plans[id(entry.plans)]) for key, entry in entries.items()}
        #: For each distinct step, the payload bytes of each kind.
        self._payloads = [Counter[int]() for _ in distinct]
        whole = Counter[int]()
        for payloads, step, repeats in zip(self._payloads, distinct.values(), np.bincount(self._order), strict=True):
            for key, count in Counter(map(id, step)).items():
                payloads[kinds[key]] += count * entries[key].payload_bytes
            whole.update({kind: int(repeats) * size for kind, size in payloads.items()})
        self.totals = np.zeros(len(network.links))
        for kind, size in whole.items():
            self.totals[list(self._shares[kind])] += float(size) * np.array(list(self._shares[kind].values()))

    def accumulate(self, link: int) -> Floats:
        """Return the bytes that a link has been given by the end of each step: [steps]."""
        if link not in self._by_link:
            shares = [share.get(link, 0.0) for share in self._shares]
            sizes = [sum(size * shares[kind] for kind, size in payloads.items()) for payloads in self._payloads]
            self._by_link[link] = np.cumsum(np.array(sizes, dtype=np.float64)[self._order])
        return self._by_link[link]

    def _find_kind(self, entry: LedgerEntry, plans: _Plans) -> int:
        key = entry.op, entry.axis, entry.root, entry.workers, plans, self._is_exact and entry.payload_bytes
        if key not in self._kinds:
            self._kinds[key] = len(self._shares)
            self._shares.append(self._find_shares(entry, plans))
        return self._kinds[key]

    def _find_shares(self, entry: LedgerEntry, plans: _Plans) -> dict[int, float]:
        if entry.op == "send":
            return dict.fromkeys(self._network.route(*entry.workers).links, 1.0)
        # A small payload divides unevenly among the ranks, but evenly once it is fused with others.
        even = 1024 * entry.group_size * (entry.root + 1)
        shares = self._route_collective(entry, plans, even)
        if not (self._is_exact and entry.payload_bytes):
            return shares
        # An entry that is divided among buckets names only the algorithm of its largest part.
        choices = self._choices[entry.op, entry.axis, entry.root, entry.workers]
        others = [
            self._route_collective(entry, option, size) for option in choices for size in (even, entry.payload_bytes)
        ]
        return {link: min(other.get(link, 0.0) for other in others) for link in shares}

    def _route_collective(self, entry: LedgerEntry, plans: _Plans, payload: int) -> dict[int, float]:
        key = LinkLoads, self._mesh, entry.op, entry.axis, entry.root, entry.workers, plans, payload
        known: dict[Hashable, dict[int, float]] = self._network.route_results
        if key not in known:
            groups: Index = np.array([entry.workers] if entry.workers else self._mesh.list_groups(entry.axis))
            pairs = Counter[tuple[int, int]]()
            for plan, indices in plans:
                own = groups[list(indices)]
                for source, target, size in _iter_messages(plan, entry, payload):
                    ends = zip(own[:, source].ravel().tolist(), own[:, target].ravel().tolist(), strict=True)
                    for pair, sent in zip(ends, size.tolist() * len(own), strict=True):
                        pairs[pair] += sent
            loads = Counter[int]()
            for pair, sent in pairs.items():
                for link in self._network.route(*pair).links:
                    loads[link] += sent
            known[key] = {link: sent / payload for link, sent in loads.items()}
        return known[key]


def _number_plans(plans: Sequence[Plan]) -> _Plans:
    groups: dict[int, list[int]] = {}
    for index, plan in enumerate(plans):
        groups.setdefault(id(plan), []).append(index)
    return tuple((plans[indices[0]], tuple(indices)) for indices in groups.values())


def _iter_messages(plan: Plan, entry: LedgerEntry, payload: int) -> Iterator[Messages]:
    members = entry.group_size
    # A pipelined algorithm's messages are only logical: with NVLS, for example, the switches reduce and multicast.
    if stream := plan.stream(entry.op, payload, members, entry.root):
        yield stream.edges.source, stream.edges.target, np.full(len(stream.edges.source), stream.size)
        return
    for phase in plan.phases(entry.op, payload, members, entry.root):
        if phase.exchange is None:
            yield from phase.sum_messages()
        else:
            for rank in range(min(members, _MAX_SENDERS)):
                yield np.full(members, rank), np.arange(members), phase.exchange
