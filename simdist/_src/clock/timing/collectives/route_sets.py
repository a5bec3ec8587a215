"""Route sets: the routes of a repeating message pattern, analyzed once for all message sizes.

Messages affect each other only if they share a link, directly or through other messages. The messages therefore split
into independent *clusters*. Equivalent clusters (same link capacities and latencies) are simulated once per distinct
combination of message sizes. On a switched network, most clusters of a ring are a single message.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Hashable, Iterator, Sequence
from copy import copy
from operator import attrgetter
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.transfers import BoolArray, IntArray, SizeRotation
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.flow_simulator import Route, compute_window_seconds, drain
from simdist._src.clock.network.hub_routes import label_components
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.bounded_cache import create_bounded_cache

Index: TypeAlias = "npt.NDArray[np.intp]"

#: The most bytes of route sets that are kept for networks with other link rates.
_SHARED_BYTES = 2**26
get_memory_bytes = attrgetter("memory_bytes")


class SegmentTimes(NamedTuple):
    """Completion times of a batch of concurrent messages in each process group, in seconds from its start.

    Attributes:
        departed: time at which the last message has left its links; shape [groups], or [batches, groups] for several.
        arrived: time at which all messages have arrived.
        acknowledged: time at which all senders can have received an acknowledgment.
        empty: whether all messages have zero bytes.
    """

    departed: Floats
    arrived: Floats
    acknowledged: Floats
    empty: bool


class _ClusterClass:
    """Clusters (sets of messages that share links) with the same link structure, capacities and latencies.

    Attributes:
        routes: routes of the messages of one representative cluster, in order.
        messages: message indices of each cluster, numbered group by group; shape [clusters, messages per cluster].
        groups: the process group of each entry of ``messages``.
        starts: index of each cluster's first message among its group's messages; shape [clusters].
        offsets: position of each message relative to the cluster's start; shape [messages per cluster].
    """

    #: Maximum total number of message sizes in the cached rows.
    _MAX_CACHED = 2**18

    def __init__(self, network: Network, found: Sequence[_Cluster], per_group: int) -> None:
        self.routes = found[0].routes
        self.messages: Index = np.array([cluster.messages for cluster in found], dtype=np.intp)
        self.groups: Index = self.messages // per_group
        self.starts: Index = np.array([cluster.start for cluster in found], dtype=np.intp)
        self.offsets: Index = np.array(found[0].offsets, dtype=np.intp)
        self.latency = np.array([route.latency for route in self.routes])
        self.ack_latency = np.array([route.ack_latency for route in self.routes])
        self.apply_capacities(network)

    def apply_capacities(self, network: Network) -> None:
        """Time later messages with the link capacities of ``network``."""
        self._sharing = network.sharing
        self._cache: dict[bytes, Floats] = {}
        capacities = network.sharing.capacities
        self._rate = min((float(capacities[link]) for link in self.routes[0].links), default=math.inf)

    def left(self, sizes: IntArray) -> Floats:
        """Return the seconds until each of a set of concurrent messages that share links has sent its last byte.

        Each row of ``sizes``, in bytes, is simulated separately. Input and result have shape [rows, messages].
        """
        if len(self.routes) == 1:
            alone: Floats = np.maximum(sizes * 8.0 / self._rate, compute_window_seconds([self.routes[0].window], sizes))
            return alone
        rows = [row.tobytes() for row in sizes]
        known = {row: self._row(row) for row in dict.fromkeys(rows)}
        return np.stack([known[row] for row in rows])

    def _row(self, row: bytes) -> Floats:
        if row not in self._cache:
            if len(self._cache) * len(self.routes) >= self._MAX_CACHED and self._cache:
                del self._cache[next(iter(self._cache))]
            sizes: IntArray = np.frombuffer(row, dtype=np.int64)
            self._cache[row] = drain(self._sharing, self.routes, sizes.tolist()) - self.latency
        return self._cache[row]


class _Cluster(NamedTuple):
    routes: tuple[Route, ...]
    messages: tuple[int, ...]
    start: int
    offsets: tuple[int, ...]


class RouteSet:
    """The network routes of one round of messages, which several process groups start to send at the same time.

    ``groups`` [groups, group size] holds global ranks. Message i goes from group rank ``source[i]`` to ``target[i]``.
    """

    def __init__(self, network: Network, groups: Index, source: IntArray, target: IntArray) -> None:
        self._shape = groups.shape[0], len(source)
        routes = list(
            map(network.route, groups[:, source].ravel().tolist(), groups[:, target].ravel().tolist(), strict=True)
        )
        self._latency = np.array([route.latency for route in routes])
        self._ack_latency = np.array([route.ack_latency for route in routes])
        self._crossed: Index = np.array([link for route in routes for link in route.links], dtype=np.intp)
        lengths = [len(route.links) for route in routes]
        self._crossing_group = np.repeat(np.arange(len(routes)) // max(1, len(source)), lengths)
        disjoint = self._crossed.size == 0 or np.bincount(self._crossed).max() == 1
        capacities = network.capacity_order
        by_kind: dict[object, list[_Cluster]] = {}
        for cluster in _singleton_clusters(routes, len(source)) if disjoint else _clusters(routes, len(source)):
            by_kind.setdefault(_equivalence_key(cluster, capacities, len(source)), []).append(cluster)
        self._classes = [_ClusterClass(network, clusters, len(source)) for clusters in by_kind.values()]
        self._kinds = tuple(by_kind)

    def with_capacities(self, network: Network) -> RouteSet:
        """Return a copy for a network with the same routes and :attr:`Network.capacity_order`."""
        other = copy(self)
        other._classes = list(map(copy, self._classes))
        for cluster_class in other._classes:
            cluster_class.apply_capacities(network)
        return other

    def describe_segment(self, size: IntArray) -> Hashable:
        """Return a key that the route sets of the same groups share only if :meth:`time_segment` gives equal times."""
        sent = [
            (route_class.groups.tobytes(), size[route_class.messages % len(size)].tobytes())
            for route_class in self._classes
        ]
        return self._kinds, *sent

    @property
    def memory_bytes(self) -> int:
        """Approximate memory footprint in bytes, assuming a few Python objects per message."""
        return 1024 * len(self._latency)

    def mark_used_links(self, used: npt.NDArray[np.bool_]) -> None:
        """Set ``used[group, link]`` to true for every link that a process group's messages cross."""
        used[self._crossing_group, self._crossed] = True

    def time_segment(self, size: IntArray) -> SegmentTimes:
        """Return when each process group's last message leaves and arrives, given each message's size in bytes."""
        left = np.zeros(len(self._latency))
        for cluster_class in self._classes:
            left[cluster_class.messages] = cluster_class.left(size[cluster_class.messages % len(size)])
        arrived = left + self._latency
        last = np.stack((left, arrived, arrived + self._ack_latency)).reshape(3, *self._shape).max(axis=2, initial=0.0)
        return SegmentTimes(last[0], last[1], last[2], empty=not size.any())

    def time_rotation(self, turn: SizeRotation, steps: int, sent: BoolArray | None = None) -> SegmentTimes:
        """Return the times [steps, groups] of ``steps`` ring rounds; ``turn`` gives the message sizes of each round.

        Rotation rarely changes the sizes within a cluster (messages that share links). Equivalent clusters are
        therefore simulated once per distinct combination of sizes, and a round lasts as long as its slowest cluster.
        ``sent`` marks the entries of ``turn.sizes`` that are sent at all; by default, empty ones incur their latency.
        """
        shift = turn.hop * (np.arange(steps) + turn.step_offset) % len(turn.sizes)
        #: Shape [3, steps, groups]: departure, arrival and acknowledgment times.
        times = np.zeros((3, steps, self._shape[0]))
        same: dict[object, Floats] = {}
        views = list(self._views(turn, np.ones(len(turn.sizes), dtype=bool) if sent is None else sent))
        for group in range(self._shape[0]):
            own = [(number, starts[group]) for number, (starts, _, _) in enumerate(views) if group in starts]
            key = tuple((number, starts.tobytes()) for number, starts in own)
            if key not in same:
                same[key] = _latest_times(
                    [(starts, *views[number][1:]) for number, starts in own], shift, len(turn.sizes)
                )
            times[:, :, group] = same[key]
        return SegmentTimes(times[0], times[1], times[2], empty=not turn.sizes.any())

    def _views(self, turn: SizeRotation, sent: BoolArray) -> Iterator[tuple[dict[int, Index], Index, Floats]]:
        """Yield (starts, first, times) per kind of cluster (messages that share links) for a ring's sizes ``turn``.

        Clusters are split by process group. ``starts`` maps a group to the ring position of each cluster's first
        message. For each distinct combination of message sizes, ``first`` is the first position at which it applies,
        and ``times`` [combinations, 3] holds the seconds until the last departure, arrival and acknowledgment.
        """
        n = len(turn.sizes)
        changes = np.flatnonzero((turn.sizes != np.roll(turn.sizes, 1)) | (sent != np.roll(sent, 1)))
        for cluster_class in self._classes:
            first = (
                np.unique((changes[:, None] - cluster_class.offsets) % n)
                if len(changes)
                else np.zeros(1, dtype=np.intp)
            )
            chunks = (first[:, None] + cluster_class.offsets) % n
            left = cluster_class.left(turn.sizes[chunks])
            arrived = left + cluster_class.latency
            times = np.stack((left, arrived, arrived + cluster_class.ack_latency), axis=1) * sent[chunks][:, None]
            parts: dict[tuple[int, ...], dict[int, list[int]]] = {}
            for groups, start in zip(cluster_class.groups.tolist(), cluster_class.starts.tolist(), strict=True):
                for group in dict.fromkeys(groups):
                    part = tuple(place for place, owner in enumerate(groups) if owner == group)
                    parts.setdefault(part, {}).setdefault(group, []).append(start)
            for part, starts in parts.items():
                by_group = {group: np.array(positions, dtype=np.intp) for group, positions in starts.items()}
                yield by_group, first, times[:, :, part].max(axis=2)


def build_route_set(network: Network, groups: Index, source: IntArray, target: IntArray) -> RouteSet:
    """Return a :class:`RouteSet`, from the analysis of a network with other link rates if there is one."""
    known = network.order_results.setdefault(RouteSet, create_bounded_cache(_SHARED_BYTES, get_memory_bytes))
    key = identify_messages(groups, source, target)
    routes: RouteSet | None = known.get(key)
    if routes is None:
        routes = RouteSet(network, groups, source, target)
        known[key] = routes
    return routes.with_capacities(network)


def identify_messages(groups: Index, source: IntArray, target: IntArray) -> Hashable:
    """Return a cache key made of digests of the arrays, which may describe millions of messages."""
    digests = (hashlib.blake2b(np.ascontiguousarray(column).data).digest() for column in (groups, source, target))
    # The shape distinguishes two groups of two from one group of four with the same workers.
    return (groups.shape, *digests)


def _latest_times(views: Sequence[tuple[Index, Index, Floats]], shift: Index, places: int) -> Floats:
    """Return the seconds until the last departure, arrival and acknowledgment of each ring round; shape [3, rounds].

    Round i rotates the sizes of the ring's ``places`` messages by ``shift[i]``. ``views`` holds one process group's
    times for each combination of message sizes, from :meth:`RouteSet._views`.
    """
    latest = np.zeros((3, len(shift)))
    for starts, first, times in views:
        # Number of clusters that start before each position, over two laps to handle wraparound.
        before = np.concatenate(([0], np.cumsum(np.tile(np.bincount(starts, minlength=places), 2))))
        lengths = np.diff(np.append(first, first[0] + places))
        for low, length, row in zip(first.tolist(), lengths.tolist(), times, strict=True):
            at = (low + shift) % places
            occupied = before[at + length] > before[at]
            np.maximum(latest, row[:, None], out=latest, where=occupied)
    return latest


def _singleton_clusters(routes: Sequence[Route], per_group: int) -> Iterator[_Cluster]:
    """Yield one set per message, for ``routes`` that share no link; each process group sends ``per_group`` of them."""
    return (_Cluster((route,), (number,), number % per_group, (0,)) for number, route in enumerate(routes))


def _clusters(routes: Sequence[Route], per_group: int) -> Iterator[_Cluster]:
    """Yield the sets of messages connected by shared links; ``routes`` has ``per_group`` entries per process group."""
    first_user: dict[int, int] = {}
    sharers = ((first_user.setdefault(link, n), n) for n, route in enumerate(routes) for link in route.links)
    components: dict[int, list[int]] = {}
    for number, label in enumerate(label_components(len(routes), sharers)):
        components.setdefault(label, []).append(number)
    for members in components.values():
        places = sorted({number % per_group for number in members})
        # Start after the widest gap, so that clusters that are rotations of each other compare equal.
        gaps = [(place - places[i - 1]) % per_group for i, place in enumerate(places)]
        start = places[max(range(len(places)), key=gaps.__getitem__)]
        members.sort(key=lambda number: ((number - start) % per_group, number))
        offsets = tuple((number - start) % per_group for number in members)
        yield _Cluster(tuple(routes[number] for number in members), tuple(members), start, offsets)


def _equivalence_key(cluster: _Cluster, capacities: Sequence[float], per_group: int) -> object:
    """Return a key that is equal for sets of messages with the same latencies, link structure and link capacities.

    ``capacities`` ranks the links by their bit/s, and ``per_group`` is the number of messages per process group.
    """
    if len(cluster.routes) == 1:  # only the bottleneck link matters
        (route,) = cluster.routes
        return *route[1:], min([capacities[link] for link in route.links], default=math.inf)
    links: dict[int, int] = {}
    groups: dict[int, int] = {}
    own = tuple(groups.setdefault(number // per_group, len(groups)) for number in cluster.messages)
    crossed = tuple(tuple(links.setdefault(link, len(links)) for link in route.links) for route in cluster.routes)
    latencies = tuple(route[1:] for route in cluster.routes)
    return latencies, cluster.offsets, own, crossed, tuple(capacities[link] for link in links)
