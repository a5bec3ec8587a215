"""Seconds of collectives that nothing else disturbs: round by round, all groups of an axis at once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from simdist.network.array_types import Floats
from simdist.network.flow_simulator import drain
from simdist.network.network import Network
from simdist.timing.collectives.route_sets import Index
from simdist.timing.collectives.segments import segments
from simdist.timing.collectives.selection import Planner
from simdist.timing.collectives.streaming import messages
from simdist.timing.collectives.uncontended import TOGETHER as TOGETHER
from simdist.timing.collectives.uncontended import Course, drained, run_phases

_Used: TypeAlias = "npt.NDArray[np.bool_]"


@dataclass(frozen=True, eq=False)
class GroupTimes:
    """How long the groups of an axis take for one collective.

    Attributes:
        seconds: of each group.
        apart: whether no two groups share a link, so that each takes that long whenever it begins; otherwise the times
            hold only if all groups begin together.
        links: of each group, the links that it uses, ascending.
        all_links: the links that any of them uses, ascending.
    """

    seconds: Floats
    apart: bool
    links: tuple[Index, ...]
    all_links: Index

    @classmethod
    def of(cls, seconds: Floats, used: _Used) -> GroupTimes:
        """Build the times of groups that use some links; shapes [groups], [groups, links]."""
        return cls(seconds, _apart(used), tuple(map(np.flatnonzero, used)), np.flatnonzero(used.any(axis=0)))


class CollectiveTimes:
    """Times of collectives, remembered where the network does not change.

    Attributes:
        planner: which plan each group takes.

    Args:
        network: routes and links between the workers.
    """

    _REMEMBERED = 16384

    def __init__(self, network: Network, planner: Planner) -> None:
        self._network = network
        self.planner = planner
        self._times: dict[tuple[str, str, int, int], GroupTimes | None] = {}

    @property
    def links(self) -> int:
        """How many links the network has."""
        return len(self._network.links)

    def times(
        self, axis: str, op: str, payload_bytes: int, root: int, starts: Floats, clock: float
    ) -> GroupTimes | None:
        """Return the times of one collective, or None where they have no closed form.

        Args:
            starts: when each group begins, seconds after ``clock``.
            clock: what the network's own clock shows then; matters if its capacities vary.
        """
        if self._network.varies:
            return self._varying(axis, op, payload_bytes, root, starts, clock)
        key = (axis, op, payload_bytes, root)
        if key not in self._times:
            if len(self._times) >= self._REMEMBERED:
                del self._times[next(iter(self._times))]
            self._times[key] = self._fixed(axis, op, payload_bytes, root)
        return self._times[key]

    def _fixed(self, axis: str, op: str, payload_bytes: int, root: int) -> GroupTimes | None:
        groups = self.planner.groups.index[axis]
        plans = self.planner.plans(axis, op, payload_bytes, root)
        used = np.zeros((len(groups), len(self._network.links)), dtype=bool)
        seconds = np.zeros(len(groups))
        together = True
        for plan in dict.fromkeys(plans):
            own = np.array([one == plan for one in plans])
            stream = plan.stream(op, payload_bytes, groups.shape[1], root) if groups.shape[1] > 1 else None
            if stream is not None:
                loads = self.planner.loads.loads(groups[own], stream.edges)
                seconds[own], used[own] = loads.over(stream), loads.used
                together = together and bool(np.ptp(loads.together) <= TOGETHER * loads.together.max())
                continue
            course = Course(int(own.sum()), plan.in_flight(op), asks=plan.asks(op))
            seen, marked = set[int](), used[own]
            phases = plan.phases(op, payload_bytes, groups.shape[1], root) if groups.shape[1] > 1 else ()
            for lanes in run_phases(phases, self.planner.lanes, groups[own], course):
                if id(lanes) not in seen:  # looked up again for every round
                    seen.add(id(lanes))
                    lanes.mark(marked)
            seconds[own], used[own] = course.over, marked
            together = together and course.together
        found = GroupTimes.of(seconds, used)
        return found if found.apart or (together and len(set(plans)) == 1) else None

    def _varying(
        self, axis: str, op: str, payload_bytes: int, root: int, starts: Floats, clock: float
    ) -> GroupTimes | None:
        """Time a collective from where the network's clock stands; no two segments need take equally long."""
        groups = self.planner.groups.by_axis[axis]
        plans = self.planner.plans(axis, op, payload_bytes, root)
        rounds = [messages(plan, op, payload_bytes, len(groups[0]), root) for plan in plans]
        tails = self.planner.tails(axis, op, payload_bytes, root)
        used = np.zeros((len(groups), len(self._network.links)), dtype=bool)
        for number, (group, own) in enumerate(zip(groups, rounds, strict=True)):
            for source, target in {message[:2] for transfers, _ in own for message in transfers}:
                used[number, list(self._network.route(group[source], group[target]).links)] = True
        if not _apart(used):
            return None  # their flows meet, and would have to stay together to the bit at every change
        seconds = np.zeros(len(groups))
        for number, (group, own, plan, tail) in enumerate(zip(groups, rounds, plans, tails, strict=True)):
            if tail is not None:
                [(transfers, _)] = own
                links = [self._network.route(group[one], group[other]).links for one, other, _ in transfers]
                routes = [tail._replace(links=own) for own in links]
                sizes = [size for *_, size in transfers]
                seconds[number] = drain(self._network.sharing, routes, sizes, clock + float(starts[number])).max()
                continue
            course = Course(1, plan.in_flight(op), asks=plan.asks(op))
            for part in segments(own, course.in_flight):
                start = course.start(empty=not any(size for *_, size in part))
                now = clock + float(starts[number]) + float(start[0])
                course.add(drained(self._network, (group,), part, now))
            seconds[number] = course.over[0]
        return GroupTimes.of(seconds, used)


def _apart(used: _Used) -> bool:
    return bool((used.sum(axis=0) <= 1).all())
