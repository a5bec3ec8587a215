"""Which plan carries out which collective: what ``network.collectives`` names, for these workers on these hosts."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from simdist.communication.algorithms import Collectives, GroupShape, Plan
from simdist.communication.algorithms.base import check_own
from simdist.network.array_types import Floats
from simdist.network.flow_simulator import Route
from simdist.network.network import Network
from simdist.timing.collectives import tcp_slow_start
from simdist.timing.collectives.route_cache import LaneBook
from simdist.timing.collectives.segments import Segments
from simdist.timing.collectives.streaming import LoadBook, messages
from simdist.timing.collectives.uncontended import Course, run_phases, seconds_alone
from simdist.timing.event.types import Groups
from simdist.timing.graph.tasks import Task


class Planner:
    """Chooses plans group by group and remembers the choice.

    Attributes:
        groups: of workers along each axis of the mesh.
        lanes: the routes of whatever was priced round by round.
        loads: the same of streams.

    Args:
        network: where workers sit: plans may know which of them are near each other.
        mesh: (replicas, shards).
        collectives: a plan, or a profile that chooses one by operation, size and members.
    """

    def __init__(self, network: Network, mesh: tuple[int, int], collectives: Collectives) -> None:
        self.groups = Groups(mesh)
        self.lanes = LaneBook(network)
        self.loads = LoadBook(network)
        self._network = network
        self._collectives = collectives
        self._shapes = {
            axis: tuple(_shape(network, group) for group in groups) for axis, groups in self.groups.by_axis.items()
        }
        self._chosen: dict[tuple[str, str, int, int], tuple[Plan, ...]] = {}
        self._windows: dict[tuple[str, str, int, int], Floats] = {}

    def plans(self, axis: str, op: str, payload_bytes: int, root: int = 0) -> tuple[Plan, ...]:
        """Return the plan of each group of an axis, in the order of the groups."""
        key = (axis, op, payload_bytes, root)
        found = self._chosen.get(key)
        if found is None:
            by_shape: dict[GroupShape, Plan] = {}
            for group, shape in zip(self.groups.by_axis[axis], self._shapes[axis], strict=True):
                if shape not in by_shape:
                    alone = partial(self.seconds_alone, group, op, payload_bytes, root)
                    by_shape[shape] = self._collectives.choose(op, payload_bytes, shape, root, alone)
                    check_own(by_shape[shape], op, payload_bytes, len(group), root)
            found = self._chosen[key] = tuple(by_shape[shape] for shape in self._shapes[axis])
        return found

    def waits(self, task: Task) -> Floats | None:
        """Return for how long each group waits for TCP's windows before a collective of a step (s); None: none does."""
        op = task.collective
        if op is None or not task.first or self._network.first_window == np.inf:
            return None
        return self.windows(op.axis, op.op, task.payload_bytes, op.root)

    def windows(self, axis: str, op: str, payload_bytes: int, root: int = 0) -> Floats:
        """Return for how long each group of an axis waits for TCP's windows if its connections have rested (s)."""
        key = (axis, op, payload_bytes, root)
        if key not in self._windows:
            groups, plans = self.groups.index[axis], self.plans(*key)
            seconds = np.zeros(len(groups))
            for plan in dict.fromkeys(plans) if self._network.first_window < np.inf and groups.shape[1] > 1 else ():
                own = np.array([one == plan for one in plans])
                phases = plan.phases(op, payload_bytes, groups.shape[1], root)
                seconds[own] = tcp_slow_start.of_collective(self._network.first_window, phases, self.lanes, groups[own])
            self._windows[key] = seconds
        return self._windows[key]

    def segments(self, axis: str, op: str, payload_bytes: int, root: int, number: int) -> Segments:
        """Return the messages of a collective in one group of an axis."""
        plan = self.plans(axis, op, payload_bytes, root)[number]
        members = len(self.groups.by_axis[axis][number])
        rounds = messages(plan, op, payload_bytes, members, root)
        tails = self.tails(axis, op, payload_bytes, root)
        return Segments(rounds, plan.in_flight(op), tails[number], asks=plan.asks(op))

    def tails(self, axis: str, op: str, payload_bytes: int, root: int) -> tuple[Route | None, ...]:
        """Return for each group of an axis what messages of a stream take besides their links.

        None stands for rounds of messages, each of which arrives when it does.
        """
        plans = self.plans(axis, op, payload_bytes, root)
        tails: list[Route | None] = [None] * len(plans)
        for plan in dict.fromkeys(plans):
            groups = [group for group, own in zip(self.groups.by_axis[axis], plans, strict=True) if own == plan]
            stream = plan.stream(op, payload_bytes, len(groups[0]), root) if len(groups[0]) > 1 else None
            if stream is not None:
                found = iter(self.loads.loads(groups, stream.edges).tails(stream))
                tails = [next(found) if own == plan else tail for own, tail in zip(plans, tails, strict=True)]
        return tuple(tails)

    def seconds_alone(self, group: tuple[int, ...], op: str, payload_bytes: int, root: int, plan: Plan) -> float:
        """Return how long a plan takes one group when nothing else is under way."""
        stream = plan.stream(op, payload_bytes, len(group), root) if len(group) > 1 else None
        if stream is not None:
            return float(self.loads.loads([group], stream.edges).seconds(stream)[0])
        course = Course(1, plan.in_flight(op), asks=plan.asks(op))
        if self._network.varies:
            return seconds_alone(self._network, group, plan.rounds(op, payload_bytes, len(group), root), course)
        phases = plan.phases(op, payload_bytes, len(group), root) if len(group) > 1 else ()
        for _ in run_phases(phases, self.lanes, np.array([group], dtype=np.intp), course):
            pass
        return float(course.over[0])


def _shape(network: Network, group: Sequence[int]) -> GroupShape:
    islands, servers = (_renumbered([of[worker] for worker in group]) for of in (network.islands, network.servers))
    if len(set(servers)) == len(group):  # each has its own, and a card, whatever its number
        return GroupShape(len(group), islands)
    return GroupShape(len(group), islands, servers, _renumbered([network.cards[worker] for worker in group]))


def _renumbered(islands: Sequence[object]) -> tuple[int, ...]:
    """Number islands from 0 in the order in which members meet them, so that like groups have like shapes."""
    numbers: dict[object, int] = {}
    return tuple(numbers.setdefault(island, len(numbers)) for island in islands)
