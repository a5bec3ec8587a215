"""Classes of asynchronous workers that have equal times on a network, so that one of each is simulated.

Workers, channels (:mod:`simdist.timing.event.worker_roles`), messages and links are colored and refined as in
:mod:`simdist.timing.graph.symmetry`, starting from the workers' programs. The reduction is exact for the same reason.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from itertools import chain

import numpy as np

from simdist.communication.algorithms.base import Round, Rounds
from simdist.network.flow_simulator import Route
from simdist.network.max_min_fairness import Sharing
from simdist.network.network import Network
from simdist.timing.collectives.pipelined_durations import build_timed_rounds
from simdist.timing.collectives.route_sets import Index
from simdist.timing.collectives.segments import SegmentPipeline
from simdist.timing.collectives.selection import AlgorithmSelector
from simdist.timing.compute.roofline import ComputeModel
from simdist.timing.event.worker_roles import AsymmetryError, Channel, Transfer, WorkerRoles
from simdist.timing.graph.symmetry import (
    Colors,
    RankPairs,
    assign_colors,
    find_first_of_color,
    hash_colors,
    list_patterns,
    refine,
)

#: The only message of a channel between a sender and a receiver.
_ONE_MESSAGE: RankPairs = ((0, 1),)


class WorkerSymmetry:
    """The workers that stand for all others, and the network as their transfers see it.

    Attributes:
        representative: for each worker, the first one of its class.
        sharing: the fair-rate model over one link of each class.

    Raises:
        AsymmetryError: if no worker can stand for another, or the first workers of the classes are not each other's
            partners.
    """

    def __init__(self, roles: WorkerRoles, network: Network, planner: AlgorithmSelector, compute: ComputeModel) -> None:
        self.roles = roles
        self._planner = planner
        self._channels = list(dict.fromkeys(chain.from_iterable(own.values() for own in roles.channels)))
        self._rounds: dict[tuple[int, Transfer, int], tuple[Rounds, list[RankPairs]]] = {}
        #: Whether the messages of a round are always of one size, by its senders and receivers.
        self._is_uniform: dict[RankPairs, bool] = {_ONE_MESSAGE: True}
        #: The index of the first message of each round's pattern in each channel.
        self._offsets: dict[Channel, dict[RankPairs, int]] = {}
        channels = assign_colors([self._describe_channel(channel) for channel in self._channels])
        routes, messages, owners = self._list_messages(network)
        devices = [id(compute.get_worker_model(worker)) for worker in range(network.workers)]
        workers = assign_colors(list(zip(roles.programs, devices, compute.slowness, strict=True)))
        links = assign_colors(network.capacities.tolist())
        workers, channels, messages, links = self._refine(workers, channels, messages, links, owners, routes)
        self.representative: list[int] = find_first_of_color(workers).tolist()
        self._sizes = Counter(channels.tolist())
        self._colors = dict(zip(self._channels, channels.tolist(), strict=True))
        self._ranks = self._list_simulated_ranks()
        _, first_links, link_classes = np.unique(links, return_index=True, return_inverse=True)
        self.sharing = Sharing(network.capacities[first_links], names=[network.links[n] for n in first_links.tolist()])
        self._message_classes: list[int] = find_first_of_color(messages).tolist()
        self._routes = _reduce_routes(routes, self._message_classes, first_links, link_classes)
        self._reduced: dict[tuple[Channel, Transfer], Rounds] = {}

    @property
    def messages(self) -> range:
        """The endpoints of the messages of :meth:`build_pipeline`."""
        return range(len(self._message_classes))

    def get_channel(self, axis: str, worker: int) -> Channel:
        """Return a worker's process group on a mesh axis or subgroup."""
        groups = self._planner.groups
        return Channel(axis, groups.index_of(axis, worker), groups.group_of(axis, worker))

    def get_ranks(self, axis: str, worker: int) -> tuple[int, ...]:
        """Return the simulated workers in a simulated worker's process group."""
        if (axis, worker) not in self._ranks:
            raise AsymmetryError
        return self._ranks[axis, worker]

    def is_unique(self, channel: Channel) -> bool:
        """Return whether a channel stands for no other."""
        return self._sizes[self._colors[channel]] == 1

    def route(self, source: int, target: int) -> Route:
        """Return the route between two workers, or that of a class of messages if both arguments are its index.

        A link is listed once for each message of the class that crosses it.
        """
        if source != target:
            source = self._message_classes[self._offsets[Channel("", 0, (source, target))][_ONE_MESSAGE]]
        return self._routes[source]

    def build_pipeline(self, channel: Channel, transfer: Transfer) -> SegmentPipeline:
        """Return the object that paces one message of each class in a collective."""
        if (channel, transfer) not in self._reduced:
            if transfer not in self.roles.transfers[channel]:
                raise AsymmetryError
            rounds, _ = self._build_rounds(channel, transfer)
            self._reduced[channel, transfer] = tuple((self._reduce_round(channel, sent), n) for sent, n in rounds)
        return self._planner.build_pipeline(channel.axis, *transfer, channel.number, self._reduced[channel, transfer])

    def _reduce_round(self, channel: Channel, sent: Round) -> Round:
        if not sent:
            return ()
        first = self._offsets[channel][tuple(message[:2] for message in sent)]
        sizes = {self._message_classes[first + index]: size for index, (*_, size) in enumerate(sent)}
        return tuple((index, index, size) for index, size in sizes.items())

    def _build_rounds(self, channel: Channel, transfer: Transfer) -> tuple[Rounds, list[RankPairs]]:
        """Return the rounds of a collective, and their distinct patterns of senders and receivers."""
        plan = self._planner.select_plans(channel.axis, *transfer)[channel.number]
        key = id(plan), transfer, len(channel.members)
        if key not in self._rounds:
            op, size, root = transfer
            rounds = build_timed_rounds(plan, op, size, len(channel.members), root)
            patterns: dict[RankPairs, None] = {}
            for pairs, is_even in list_patterns(rounds):
                patterns[pairs] = None
                self._is_uniform[pairs] = self._is_uniform.get(pairs, True) and is_even
            self._rounds[key] = rounds, list(patterns)
        return self._rounds[key]

    def _describe_channel(self, channel: Channel) -> Hashable:
        """Return all that determines the times of a channel's collectives, apart from its workers and links."""
        if not channel.axis:
            self._offsets[channel] = {_ONE_MESSAGE: 0}
            return None
        planner = self._planner
        patterns = self._offsets[channel] = {}
        described: list[Hashable] = []
        for transfer in sorted(self.roles.transfers[channel]):
            if not 0 <= transfer[2] < len(channel.members):
                raise AsymmetryError
            patterns |= dict.fromkeys(self._build_rounds(channel, transfer)[1], 0)
            plan = planner.select_plans(channel.axis, *transfer)[channel.number]
            tail = planner.stream_tails(channel.axis, *transfer)[channel.number]
            described += transfer, plan, tail, float(planner.slow_start_delays(channel.axis, *transfer)[channel.number])
            if len(planner.groups.by_axis[channel.axis]) == 1:  # a subgroup's kernels depend on its own time alone
                described.append(planner.uncontended_seconds(channel.members, *transfer, plan))
        return tuple(described)

    def _list_messages(self, network: Network) -> tuple[list[Route], Colors, Index]:
        """Number the messages of all channels, and return the route, initial color and channel index of each."""
        routes: list[Route] = []
        kinds: list[Hashable] = []
        owners: list[int] = []
        numbers = {pairs: number for number, pairs in enumerate(self._is_uniform)}
        for owner, channel in enumerate(self._channels):
            for pairs in self._offsets[channel]:
                self._offsets[channel][pairs] = len(routes)
                own = [network.route(channel.members[source], channel.members[target]) for source, target in pairs]
                pattern = numbers[pairs]
                is_uniform = self._is_uniform[pairs]
                kinds += [(pattern, is_uniform or str(index), route[1:]) for index, route in enumerate(own)]
                routes += own
                owners += [owner] * len(own)
        return routes, assign_colors(kinds), np.array(owners, dtype=np.intp)

    def _refine(
        self, workers: Colors, channels: Colors, messages: Colors, links: Colors, owners: Index, routes: list[Route]
    ) -> tuple[Colors, Colors, Colors, Colors]:
        """Split the colors until the partition is equitable."""
        numbers = {channel: number for number, channel in enumerate(self._channels)}
        seats = [(worker, role, one) for worker, own in enumerate(self.roles.channels) for role, one in own.items()]
        seat_worker = np.array([worker for worker, _, _ in seats], dtype=np.intp)
        seat_channel = np.array([numbers[channel] for _, _, channel in seats], dtype=np.intp)
        seat_role = assign_colors([role for _, role, _ in seats])
        # The ledger lists a collective as its first rank issued it.
        seat_kind = assign_colors([(role, worker == channel.members[0]) for worker, role, channel in seats])
        lengths = [len(route.links) for route in routes]
        hop_message = np.repeat(np.arange(len(routes)), lengths)
        hop_link = np.fromiter(chain.from_iterable(route.links for route in routes), dtype=np.intp)
        hop_index = np.fromiter(chain.from_iterable(map(range, lengths)), dtype=np.uint64)
        count = 0
        while True:
            messages = _absorb(refine(messages, channels[owners]), hop_message, refine(hop_index, links[hop_link]))
            links = _absorb(links, hop_link, messages[hop_message])
            channels = _absorb(channels, owners, messages)
            channels = _absorb(channels, seat_channel, refine(seat_kind, workers[seat_worker]))
            workers = _absorb(workers, seat_worker, refine(seat_role, channels[seat_channel]))
            before = count
            count = sum(len(np.unique(colors)) for colors in (workers, channels, messages, links))
            if count == before:
                return workers, channels, messages, links

    def _list_simulated_ranks(self) -> dict[tuple[str, int], tuple[int, ...]]:
        """Return the simulated members of each simulated worker's groups, after checking that they stand for all."""
        simulated = sorted(set(self.representative))
        channels = {channel for worker in simulated for channel in self.roles.channels[worker].values()}
        if len(simulated) == len(self.representative) or len(channels) > len(self._sizes):
            raise AsymmetryError
        ranks: dict[tuple[str, int], tuple[int, ...]] = {}
        for channel in channels:
            members = tuple(dict.fromkeys(self.representative[worker] for worker in channel.members))
            if not set(members) <= set(channel.members) or (not channel.axis and members != channel.members):
                raise AsymmetryError
            ranks |= {(channel.axis, worker): members for worker in members}
        return ranks


def _absorb(colors: Colors, at: Index, neighbors: Colors) -> Colors:
    """Split ``colors`` by the multiset of their neighbors' colors; ``neighbors[i]`` is adjacent to ``at[i]``."""
    sums = np.zeros(len(colors), dtype=np.uint64)
    np.add.at(sums, at, hash_colors(neighbors))
    return refine(colors, sums)


def _reduce_routes(
    routes: list[Route], classes: list[int], first_links: Index, link_classes: Index
) -> dict[int, Route]:
    """Return the route of each class of messages over the first link of each class of links."""
    simulated = dict(zip(first_links.tolist(), link_classes[first_links].tolist(), strict=True))
    crossed: dict[int, list[int]] = {index: [] for index in classes}
    for route, index in zip(routes, classes, strict=True):
        crossed[index] += [simulated[link] for link in route.links if link in simulated]
    return {index: routes[index]._replace(links=tuple(sorted(links))) for index, links in crossed.items()}
