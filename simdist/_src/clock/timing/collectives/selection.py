"""Selection of the algorithm for each collective, from ``network.collectives`` and the worker placement."""

from __future__ import annotations

from collections.abc import Hashable, MutableMapping, Sequence
from functools import lru_cache, partial

import numpy as np

from simdist._src.base.settings import is_built_in
from simdist._src.clock.communication.algorithms import Collectives, GroupShape, Plan
from simdist._src.clock.communication.algorithms.base import Rounds, validate_custom_plan
from simdist._src.clock.communication.algorithms.nccl import count_channels
from simdist._src.clock.communication.algorithms.owners import OwnerCalls, OwnerExchange
from simdist._src.clock.communication.algorithms.transfers import Phase
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bottleneck_links import Mask
from simdist._src.clock.network.capacity_cache import CapacityCache
from simdist._src.clock.network.flow_simulator import Route, drain
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.bounded_cache import create_bounded_cache
from simdist._src.clock.timing.collectives import tcp_slow_start
from simdist._src.clock.timing.collectives.pipelined_durations import StreamLoadCache
from simdist._src.clock.timing.collectives.route_cache import RouteCache
from simdist._src.clock.timing.collectives.segments import SegmentPipeline
from simdist._src.clock.timing.collectives.timed_messages import (
    MessageTable,
    list_routes,
    list_timed_phases,
    tabulate_messages,
)
from simdist._src.clock.timing.collectives.uncontended import CollectiveProgress, run_phases
from simdist._src.clock.timing.color_refinement import assign_colors
from simdist._src.clock.timing.event.types import LazyAxisTable, MeshGroups
from simdist._src.clock.timing.graph.tasks import GraphTask
from simdist._src.clock.timing.network_symmetry import NetworkSymmetry
from simdist._src.worker.program.mesh_shape import MeshShape
from simdist._src.worker.program.transfer_labels import OWNER_OPS


class AlgorithmSelector:
    """Selector that chooses and caches the collective algorithm for each group of workers.

    Attributes:
        groups: the groups of workers along each mesh axis.
        route_cache: cached routes of collectives that are timed round by round.
        load_cache: cached link loads of fully pipelined collectives, which are timed as one transfer.

    Args:
        network: provides the worker placement, which topology-aware algorithms use.
        mesh: the sizes of the device mesh: (replicas, shards), optionally followed by stages, tensor and experts.
        collectives: a fixed algorithm, or a rule (such as NCCL's) that chooses by operation, payload size and group.
    """

    def __init__(self, network: Network, mesh: tuple[int, ...], collectives: Collectives) -> None:
        self.mesh = mesh
        self.groups = MeshGroups(mesh)
        self.route_cache = RouteCache(network.nominal)
        self.load_cache = StreamLoadCache(network.nominal)
        self._network = network
        self._collectives = collectives
        self._shapes = _tabulate_shapes(mesh, network.islands, network.servers, network.cards)
        # A user's rule may depend on more than its settings.
        self._choices = CapacityCache[Plan](network.nominal, collectives if is_built_in(collectives) else None)
        self._chosen: dict[tuple[str, str, int, int], tuple[Plan, ...]] = {}
        self._users: dict[tuple[str, str, int, int], dict[Plan, list[int]]] = {}
        self._slow_start_delays: dict[tuple[str, str, int, int], Floats] = {}
        self._tails: dict[tuple[str, str, int, int], tuple[Route | None, ...]] = {}
        self._pipelines: MutableMapping[Hashable, SegmentPipeline] = create_bounded_cache(
            2**22, lambda pipeline: len(pipeline.script.code) + 256
        )

    @property
    def has_constant_links(self) -> bool:
        """Whether link capacities never change, so that a collective on an idle network always takes equally long."""
        return not self._network.varies

    def get_shapes(self, axis: str) -> tuple[GroupShape, ...]:
        """Return the size and physical layout of each process group of a mesh axis."""
        return self._shapes[axis]

    def count_channels(self, axis: str) -> int:
        """Return the multiprocessors that the collectives of a mesh axis hold, in the group that needs the fewest."""
        return min(count_channels(self._collectives, shape) for shape in set(self._shapes[axis]))

    def select_plans(self, axis: str, op: str, payload_bytes: int, root: int = 0) -> tuple[Plan, ...]:
        """Return the algorithm that each process group of a mesh axis uses for a collective, in group order."""
        key = (axis, op, payload_bytes, root)
        plans = self._chosen.get(key)
        if plans is None:
            by_shape: dict[GroupShape, Plan] = {}
            for group, shape in zip(self.groups.by_axis[axis], self._shapes[axis], strict=True):
                if shape not in by_shape:
                    by_shape[shape] = self._choices.compute(self._choose, group, shape, op, payload_bytes, root)
                    validate_custom_plan(by_shape[shape], op, payload_bytes, len(group), root)
            plans = self._chosen[key] = tuple(by_shape[shape] for shape in self._shapes[axis])
        return plans

    def _choose(self, group: tuple[int, ...], shape: GroupShape, op: str, size: int, root: int, read: Mask) -> Plan:
        estimate_seconds = partial(self.uncontended_seconds, group, op, size, root, read=read)
        if op not in OWNER_OPS:
            return self._collectives.choose(op, size, shape, root, estimate_seconds)
        if isinstance(self._collectives, OwnerCalls):
            return self._collectives.choose_for_owners(op, shape, estimate_seconds)
        even, _ = OWNER_OPS[op]
        return OwnerExchange.from_plan(self._choose(group, shape, even, size, 0, read), even, shape)

    def group_by_plan(self, axis: str, op: str, payload_bytes: int, root: int) -> dict[Plan, list[int]]:
        """Return, for each algorithm of a collective, the ascending indices of the process groups that use it."""
        key = (axis, op, payload_bytes, root)
        if key not in self._users:
            plans = self.select_plans(*key)
            users = self._users[key] = {}
            # Equivalent groups share one object, and hashing a plan is linear in the size of its group.
            distinct = {id(plan): plan for plan in plans}
            by_identity = {identity: users.setdefault(plan, []) for identity, plan in distinct.items()}
            for number, plan in enumerate(plans):
                by_identity[id(plan)].append(number)
        return self._users[key]

    def describe_plans(self, axis: str, op: str, payload_bytes: int, root: int) -> Hashable:
        """Return the result of :meth:`group_by_plan` as a cache key."""
        return tuple((plan, *users) for plan, users in self.group_by_plan(axis, op, payload_bytes, root).items())

    def task_delays(self, task: GraphTask) -> Floats | None:
        """Return each process group's TCP slow-start delay for a collective in seconds, or None if none applies."""
        if task.collective is None or not task.first or self._network.first_window == np.inf:
            return None
        return self.slow_start_delays(*task.transfer)

    def slow_start_delays(self, axis: str, op: str, payload_bytes: int, root: int = 0) -> Floats:
        """Return each group's TCP slow-start delay in seconds, assuming that its connections were idle."""
        key = (axis, op, payload_bytes, root)
        if key not in self._slow_start_delays:
            groups = self.groups.index[axis]
            seconds = np.zeros(len(groups))
            is_delayed = self._network.first_window < np.inf and groups.shape[1] > 1
            for plan, selected in self.group_by_plan(*key).items() if is_delayed else ():
                phases = self.list_phases(plan, op, payload_bytes, groups.shape[1], root)
                seconds[selected] = tcp_slow_start.compute_collective_delays(
                    self._network.first_window, phases, self.route_cache, groups[selected]
                )
            self._slow_start_delays[key] = seconds
        return self._slow_start_delays[key]

    def list_phases(self, plan: Plan, op: str, payload_bytes: int, members: int, root: int) -> list[Phase]:
        """Return the rounds by which a collective is timed on this network, unless it is fully pipelined."""
        return list_timed_phases(plan, op, payload_bytes, members, root, self._network.evens_chunks)

    def tabulate_messages(self, axis: str, op: str, payload_bytes: int, root: int, number: int) -> MessageTable:
        """Return the messages by which a collective is timed in process group ``number`` of a mesh axis."""
        plan = self.select_plans(axis, op, payload_bytes, root)[number]
        members = len(self.groups.by_axis[axis][number])
        return tabulate_messages(plan, op, payload_bytes, members, root, self._network.evens_chunks)

    def build_pipeline(
        self,
        transfer: tuple[str, str, int, int],
        number: int,
        symmetry: NetworkSymmetry | None = None,
        channel: int = 0,
    ) -> SegmentPipeline:
        """Return the messages and routes of ``transfer`` (mesh axis, op, bytes, root) in process group ``number``.

        With a ``symmetry``, in which the group is ``channel``, one connection stands for each class.
        """
        key = transfer, number, symmetry
        if (pipeline := self._pipelines.get(key)) is None:
            axis, op, *_ = transfer
            table = self.tabulate_messages(*transfer, number)
            if symmetry is None:
                script = table.script
                routes = list_routes(self._network, self.groups.index[axis][number, None], table.connections)
            else:
                script, routes = symmetry.reduce_messages(channel, table)
            if (tail := self.stream_tails(*transfer)[number]) is not None:
                routes = [Route(route.links, *tail[1:]) for route in routes]
            plan = self.select_plans(*transfer)[number]
            pipeline = SegmentPipeline(script, routes, plan.in_flight(op), plan.asks(op))
            self._pipelines[key] = pipeline
        return pipeline

    def stream_tails(self, axis: str, op: str, payload_bytes: int, root: int) -> tuple[Route | None, ...]:
        """Return, per process group, the latency and minimum duration of a fully pipelined collective.

        Both are stored in a route without links; the latency runs from the last byte leaving to the end of the
        collective. The entry is None for a group whose algorithm is timed round by round.
        """
        key = (axis, op, payload_bytes, root)
        if key in self._tails:
            return self._tails[key]
        groups = self.groups.index[axis]
        tails: dict[int, Route] = {}
        for plan, selected in self.group_by_plan(*key).items():
            stream = plan.stream(op, payload_bytes, groups.shape[1], root) if groups.shape[1] > 1 else None
            if stream is not None:
                loads = self.load_cache.get_loads(groups[selected], stream.edges)
                tails.update(zip(selected, loads.tails(stream, self._network.varies), strict=True))
        self._tails[key] = tuple(map(tails.get, range(len(groups))))
        return self._tails[key]

    def simulate_stream(self, group: Sequence[int], rounds: Rounds, tail: Route, start: float = 0.0) -> float:
        """Return the seconds of a fully pipelined collective that begins at time ``start`` on an idle network.

        ``rounds`` comes from :meth:`tabulate_messages`, and ``tail`` from :meth:`stream_tails`.
        """
        [(transfers, _)] = rounds
        links = [self._network.route(group[sender], group[receiver]).links for sender, receiver, _ in transfers]
        routes = [tail._replace(links=link_set) for link_set in links]
        sizes = [size for *_, size in transfers]
        return float(drain(self._network.sharing, routes, sizes, start).max())

    def uncontended_seconds(
        self, group: tuple[int, ...], op: str, payload_bytes: int, root: int, plan: Plan, read: Mask | None = None
    ) -> float:
        """Return the seconds that collective ``op`` takes with algorithm ``plan`` on the idle, nominal network.

        The links whose capacities may affect the result are set to True in ``read``; shape [links].
        """
        stream = plan.stream(op, payload_bytes, len(group), root) if len(group) > 1 else None
        if stream is not None:
            loads = self.load_cache.get_loads([group], stream.edges)
            if read is not None:
                read[loads.links[0]] |= ~self._network.long_distance_mask[loads.links[0]] if stream.as_known else True
            return float(loads.seconds(stream)[0])
        if read is not None:
            read[:] = True
        course = CollectiveProgress(1, plan.in_flight(op), asks=plan.asks(op))
        phases = self.list_phases(plan, op, payload_bytes, len(group), root)
        for _ in run_phases(phases, self.route_cache, np.array([group], dtype=np.intp), course):
            pass
        return float(course.end_times[0])


@lru_cache(maxsize=16)
def _tabulate_shapes(mesh: tuple[int, ...], *places: Sequence[object]) -> LazyAxisTable[tuple[GroupShape, ...]]:
    """Return the shapes of each axis's process groups. ``places`` are the workers' islands, servers and NICs."""
    return LazyAxisTable(partial(_list_shapes, MeshShape(*mesh), places))


def _list_shapes(mesh: MeshShape, places: Sequence[Sequence[object]], axis: str) -> tuple[GroupShape, ...]:
    return tuple(_shape(places, group) for group in mesh.list_groups(axis))


def _shape(places: Sequence[Sequence[object]], group: Sequence[int]) -> GroupShape:
    # Numbering from 0 makes groups with the same layout equal.
    islands, servers, cards = (tuple(assign_colors([of[worker] for worker in group]).tolist()) for of in places)
    if len(set(servers)) == len(group):  # every rank has its own server and NIC, so their indices are irrelevant
        return GroupShape(len(group), islands)
    return GroupShape(len(group), islands, servers, cards)
