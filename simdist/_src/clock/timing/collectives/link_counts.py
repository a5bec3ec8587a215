"""Fast timing of very large message sets from the number of messages on each link.

If all messages have the same size, per-link counts determine when the last one arrives. The lowest max-min fair rate is
that of the link with the least capacity per message. All messages on this bottleneck link run at that rate until they
finish together, and no other message is ever slower, so the last message leaves at that time. If a message with the
highest latency crosses the bottleneck, it is also the last to arrive.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.transfers import BoolArray, IntArray, SizeRotation
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.flow_simulator import WindowLimit, compute_window_seconds
from simdist._src.clock.network.network import AccessPoints, Network
from simdist._src.clock.timing.collectives.route_sets import Index, RouteSet, SegmentTimes, build_route_set

#: Messages counted per batch, which bounds the size of temporary arrays.
_BATCH_SIZE = 2**20


class CountedRouteSet:
    """Timer for a very large set of concurrent messages that uses only the number of messages on each link.

    It replaces :class:`simdist._src.clock.timing.collectives.route_sets.RouteSet`, which routes each message
    individually, and gives the same times up to rounding. It falls back to that class if message sizes differ or the
    counts do not determine the result.
    """

    def __init__(self, network: Network, groups: Index, source: IntArray, target: IntArray) -> None:
        self._network, self._groups = network, groups
        # int32 halves the memory; there may be millions of messages.
        self._source, self._target = source.astype(np.int32), target.astype(np.int32)
        ends = network.ends
        self._counts = None if ends is None else _Counts.of(network, ends, groups, source, target)

    @cached_property
    def exact(self) -> RouteSet:
        """The fallback that routes and times each message individually, built on first use."""
        source, target = self._source.astype(np.int64), self._target.astype(np.int64)
        return build_route_set(self._network, self._groups, source, target)

    @property
    def memory_bytes(self) -> int:
        """Approximate memory footprint in bytes."""
        own = 0 if self._counts is None else self._counts.crossings.nbytes
        return (
            own + self._source.nbytes + self._target.nbytes + (self.exact.memory_bytes if "exact" in vars(self) else 0)
        )

    def mark_used_links(self, used: npt.NDArray[np.bool_]) -> None:
        """Set ``used[group, link]`` to true for every link that a process group's messages cross."""
        if self._counts is None:
            self.exact.mark_used_links(used)
        else:
            used |= self._counts.crossings > 0

    def time_segment(self, size: IntArray) -> SegmentTimes:
        """Return when each process group's last message leaves and arrives, given each message's size in bytes."""
        counts = self._counts
        if counts is None or not counts.decide or size.min() != size.max():
            return self.exact.time_segment(size)
        left = np.maximum(float(size[0]) * 8 / counts.rate, compute_window_seconds(counts.windows, size[:1]))
        arrived = left + counts.latency
        return SegmentTimes(left, arrived, arrived + counts.ack_latency, empty=not size[0])

    def time_rotation(self, turn: SizeRotation, steps: int, sent: BoolArray | None = None) -> SegmentTimes:
        """Time ``steps`` rounds of a ring whose message sizes rotate as in ``turn``; shapes [rounds, groups]."""
        if sent is None and np.all(turn.sizes == turn.sizes[0]) and self._counts is not None and self._counts.decide:
            left, arrived, acknowledged, empty = self.time_segment(turn.sizes)
            return SegmentTimes(
                np.tile(left, (steps, 1)), np.tile(arrived, (steps, 1)), np.tile(acknowledged, (steps, 1)), empty
            )
        return self.exact.time_rotation(turn, steps, sent)


@dataclass(frozen=True)
class _Counts:
    """Per-link message counts and the timing parameters derived from them.

    Attributes:
        crossings: number of messages of each process group on each link; shape [groups, links].
        rate: rate of the slowest messages, in bit/s.
        latency: highest message latency of each group, in seconds; shape [groups].
        ack_latency: acknowledgment latency of the highest-latency message, in seconds; shape [groups].
        windows: the most restrictive limit on bytes in flight among each group's connections.
        decide: whether the counts determine the times: in every group, a highest-latency message is among the slowest,
            and no message has a longer round trip.
    """

    crossings: npt.NDArray[np.int32]
    rate: float
    latency: Floats
    ack_latency: Floats
    windows: tuple[WindowLimit, ...]
    decide: bool

    @classmethod
    def of(cls, network: Network, ends: AccessPoints, groups: Index, source: IntArray, target: IntArray) -> _Counts:
        crossings = np.zeros((len(groups), len(network.links)), dtype=np.int32)
        seen: dict[int, _Sample] = {}
        step = max(1, _BATCH_SIZE // len(groups))
        for first in range(0, len(source), step):
            senders = groups[:, source[first : first + step]]
            receivers = groups[:, target[first : first + step]]
            group = np.repeat(np.arange(len(groups)), senders.shape[1])
            _count(network, ends, group, senders.ravel(), receivers.ravel(), crossings, seen)
        load = crossings.sum(axis=0)
        share = np.divide(network.capacities, load, out=np.full(len(load), np.inf), where=load > 0)
        slowest = share == share.min(initial=np.inf)
        latency, ack_latency, round_trip = np.zeros((3, len(groups)))
        latest_is_slowest = np.zeros(len(groups), dtype=bool)
        windows = [WindowLimit()] * len(groups)
        for sample in seen.values():
            route, index = network.route(sample.one, sample.other), sample.group
            if route.latency >= latency[index]:
                on_bottleneck = bool(slowest[list(route.links)].any()) if route.links else not load.any()
                latest_is_slowest[index] = on_bottleneck or (
                    latest_is_slowest[index] and route.latency == latency[index]
                )
                ack_latency[index] = max(
                    route.ack_latency, ack_latency[index] if route.latency == latency[index] else 0.0
                )
                latency[index] = route.latency
            windows[index] = max(windows[index], route.window)
            round_trip[index] = max(round_trip[index], route.latency + route.ack_latency)
        decide = bool((latest_is_slowest & (latency + ack_latency >= round_trip)).all())
        return cls(crossings, float(share.min(initial=np.inf)), latency, ack_latency, tuple(windows), decide)


class _Sample(NamedTuple):
    """A representative message in process group ``group``, from worker ``one`` to worker ``other``."""

    group: int
    one: int
    other: int


def _count(
    network: Network,
    ends: AccessPoints,
    group: Index,
    one: Index,
    other: Index,
    crossings: npt.NDArray[np.int32],
    seen: dict[int, _Sample],
) -> None:
    """Add the messages from workers ``one`` to workers ``other`` to the counts ``crossings[group, link]``.

    ``seen`` collects one representative message per process group and switch-to-switch path.
    """
    remote = one != other
    group, one, other = group[remote], one[remote], other[remote]
    between_hosts = ends.host[one] != ends.host[other]
    access_links = (
        (ends.up, one, between_hosts),
        (ends.down, other, between_hosts),
        (ends.out, one, ~between_hosts),
        (ends.into, other, ~between_hosts),
    )
    for links, workers, crossing in access_links:
        selected = crossing & (links[workers] >= 0)
        np.add.at(crossings, (group[selected], links[workers[selected]]), 1)
    sites = int(ends.site.max()) + 1
    hosts = int(ends.host.max()) + 1
    # A path is identified by its pair of sites or, for a message within a host, by the host.
    path = np.where(between_hosts, ends.site[one] * sites + ends.site[other], sites * sites + ends.host[one])
    keys = group * (sites * sites + hosts) + path
    kinds, first, count = np.unique(keys, return_index=True, return_counts=True)
    for kind, at, times in zip(kinds.tolist(), first.tolist(), count.tolist(), strict=True):
        sample = seen.setdefault(kind, _Sample(int(group[at]), int(one[at]), int(other[at])))
        path_links = network.route(sample.one, sample.other).links
        leaving, arriving = (ends.up, ends.down) if between_hosts[at] else (ends.out, ends.into)
        own_first, own_last = int(leaving[sample.one] >= 0), int(arriving[sample.other] >= 0)
        path_links = path_links[own_first : len(path_links) - own_last]
        for link in path_links:
            crossings[sample.group, link] += times
