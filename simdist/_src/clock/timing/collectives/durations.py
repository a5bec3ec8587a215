"""Closed-form durations of collectives on an otherwise idle network, for all groups of a mesh axis at once."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from simdist._src.clock.communication.algorithms.base import Plan
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bottleneck_links import Mask
from simdist._src.clock.network.capacity_cache import CapacityCache
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.bounded_cache import create_bounded_cache
from simdist._src.clock.timing.collectives.route_sets import Index
from simdist._src.clock.timing.collectives.segments import iter_segments
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.collectives.uncontended import TIME_RTOL, CollectiveProgress, run_phases, simulate_round

_MAX_OUTLINE_ELEMENTS = 2**19


@dataclass(frozen=True, eq=False)
class GroupDurations:
    """Duration and network link usage of one collective, for each process group of a mesh axis.

    ``seconds`` is each group's duration. ``links`` holds the sorted indices of the links that each group uses, and
    ``all_links`` their sorted union. ``disjoint`` is true if no two groups share a link. The durations then hold for
    any start times; otherwise they hold only if all groups start together.
    """

    seconds: Floats
    disjoint: bool
    links: tuple[Index, ...]
    all_links: Index

    @classmethod
    def from_links(cls, seconds: Floats, links: Iterable[Index]) -> GroupDurations:
        """Build an instance from each group's duration and the sorted indices of the links that it uses."""
        links = tuple(links)
        users = np.bincount(np.concatenate(links))
        return cls(seconds, bool((users <= 1).all()), links, np.flatnonzero(users))


class _Outline(NamedTuple):
    """What other link rates leave unchanged in a collective: which rounds take equally long, and each group's links."""

    equal_rounds: dict[int, list[int]]
    links: list[Index]
    elements: int


class CollectiveTimer:
    """Calculator of closed-form collective durations on ``network``, cached if link bandwidths are constant.

    ``planner`` selects each process group's collective algorithm, such as a ring. With ``shared``, the timers of
    networks that differ only in bandwidths and latencies reuse each other's durations on the links that are unchanged.
    """

    _MAX_CACHED = 16384

    def __init__(self, network: Network, planner: AlgorithmSelector, shared: bool = False) -> None:
        owner = (GroupDurations, planner.mesh) if shared else None
        self._shared = CapacityCache[GroupDurations | None](network, owner, marks_latencies=True)
        self._network = network
        self.planner = planner
        self._times: dict[tuple[str, str, int, int], GroupDurations | None] = {}

    @property
    def num_links(self) -> int:
        return len(self._network.links)

    def compute_durations(
        self, axis: str, op: str, payload_bytes: int, root: int, starts: Floats, clock: float
    ) -> GroupDurations | None:
        """Return the seconds that the collective ``op`` takes in each process group of the mesh dimension ``axis``.

        ``payload_bytes`` is the full buffer's size, and ``root`` a broadcast's source rank. Group i starts at
        ``clock + starts[i]`` simulated seconds, which matters only if bandwidths vary over time. Returns None if an
        event simulation is needed: groups share links, and either they do not progress identically or bandwidths vary.
        """
        if self._network.varies:
            return self._on_varying_links(axis, op, payload_bytes, root, starts, clock)
        return self.compute_constant_durations(axis, op, payload_bytes, root)

    def compute_constant_durations(self, axis: str, op: str, payload_bytes: int, root: int) -> GroupDurations | None:
        """Return the seconds of collective ``op`` in each process group of mesh axis ``axis``, at constant bandwidths.

        ``root`` is a broadcast's source rank. Returns None if groups share links and do not progress identically.
        """
        key = (axis, op, payload_bytes, root)
        if key not in self._times:
            if len(self._times) >= self._MAX_CACHED:
                del self._times[next(iter(self._times))]
            self._times[key] = self._shared.compute(self._time_and_mark, key, self.planner.describe_plans(*key))
        return self._times[key]

    def describe_conditions(self, axis: str, op: str, payload_bytes: int, root: int) -> Hashable:
        """Return a cache key for the collective ``op``: each process group's algorithm and its links' bandwidths.

        Networks that differ only in their constant bandwidths treat the collective alike if their keys are equal, even
        under competing traffic. ``axis`` is the mesh dimension, and ``root`` the source rank of a broadcast.
        """
        key = (axis, op, payload_bytes, root)
        durations = self.compute_constant_durations(*key)
        capacities = self._network.capacities
        used = capacities if durations is None else capacities[durations.all_links]
        return self.planner.describe_plans(*key), used.tobytes()

    def _time_and_mark(self, key: tuple[str, str, int, int], plans: Hashable, read: Mask) -> GroupDurations | None:
        """Time ``key`` (mesh axis, op, bytes, root) and mark its links in ``read``. ``plans`` is only a cache key."""
        durations = self._on_constant_links(*key)
        read[slice(None) if durations is None else durations.all_links] = True
        return durations

    def _on_constant_links(self, axis: str, op: str, payload_bytes: int, root: int) -> GroupDurations | None:
        groups = self.planner.groups.index[axis]
        plans = self.planner.group_by_plan(axis, op, payload_bytes, root)
        links: dict[int, Index] = {}
        seconds = np.zeros(len(groups))
        together = True
        for plan, selected in plans.items():
            stream = plan.stream(op, payload_bytes, groups.shape[1], root) if groups.shape[1] > 1 else None
            if stream is not None:
                loads = self.planner.load_cache.get_loads(groups[selected], stream.edges)
                seconds[selected] = loads.concurrent_seconds(stream)
                links.update(zip(selected, loads.links, strict=True))
                together = together and bool(np.ptp(loads.together) <= TIME_RTOL * loads.together.max())
                continue
            course = CollectiveProgress(len(selected), plan.in_flight(op), asks=plan.asks(op))
            used = self._run_rounds(plan, (op, payload_bytes, groups.shape[1], root), groups[selected], course)
            seconds[selected] = course.end_times
            links.update(zip(selected, used, strict=True))
            together = together and course.in_sync
        times = GroupDurations.from_links(seconds, (links[number] for number in range(len(groups))))
        return times if times.disjoint or (together and len(plans) == 1) else None

    def _run_rounds(
        self, plan: Plan, collective: tuple[str, int, int, int], groups: Index, course: CollectiveProgress
    ) -> list[Index]:
        """Advance ``course`` through a ``collective`` (op, bytes, ranks, root), and return the links of each group."""
        empty = create_bounded_cache(_MAX_OUTLINE_ELEMENTS, attrgetter("elements"))
        known = self._network.order_results.setdefault(_Outline, empty)
        key = plan, collective, groups.tobytes()
        outline = known.get(key) or _Outline({}, [], groups.size + 256)
        phases = self.planner.list_phases(plan, *collective)
        rounds = run_phases(phases, self.planner.route_cache, groups, course, outline.equal_rounds)
        if outline.links:
            deque(rounds, maxlen=0)
            return outline.links
        marked = np.zeros((len(groups), self.num_links), dtype=bool)
        for routes, _ in groupby(rounds):
            routes.mark_used_links(marked)
        outline.links.extend(map(np.flatnonzero, marked))
        known[key] = outline
        return outline.links

    def _on_varying_links(
        self, axis: str, op: str, payload_bytes: int, root: int, starts: Floats, clock: float
    ) -> GroupDurations | None:
        """Return a collective's seconds per process group under time-varying bandwidths; None if groups share a link.

        Group i of the mesh dimension ``axis`` starts at the simulated time ``clock + starts[i]``, in seconds.
        """
        groups = self.planner.groups.by_axis[axis]
        plans = self.planner.select_plans(axis, op, payload_bytes, root)
        rounds = [self.planner.tabulate_messages(axis, op, payload_bytes, root, n).rounds for n in range(len(groups))]
        tails = self.planner.stream_tails(axis, op, payload_bytes, root)
        used = np.zeros((len(groups), len(self._network.links)), dtype=bool)
        for number, (group, group_rounds) in enumerate(zip(groups, rounds, strict=True)):
            for source, target in {message[:2] for transfers, _ in group_rounds for message in transfers}:
                used[number, list(self._network.route(group[source], group[target]).links)] = True
        if (used.sum(axis=0) > 1).any():
            return None  # groups that share links would have to stay exactly in sync at every capacity change
        seconds = np.zeros(len(groups))
        for number, (group, group_rounds, plan, tail) in enumerate(zip(groups, rounds, plans, tails, strict=True)):
            if tail is not None:
                seconds[number] = self.planner.simulate_stream(group, group_rounds, tail, clock + float(starts[number]))
                continue
            course = CollectiveProgress(1, plan.in_flight(op), asks=plan.asks(op))
            for part in iter_segments(group_rounds, course.in_flight):
                start = course.next_start(empty=not any(size for *_, size in part))
                now = clock + float(starts[number]) + float(start[0])
                course.add_segment(simulate_round(self._network, (group,), part, now))
            seconds[number] = course.end_times[0]
        return GroupDurations.from_links(seconds, map(np.flatnonzero, used))
