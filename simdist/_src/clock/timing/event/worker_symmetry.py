"""Classes of asynchronous workers that have equal times on a network, so that one of each is simulated.

The search (:mod:`simdist._src.clock.timing.network_symmetry`) starts from the workers' programs and their roles in
channels (:mod:`simdist._src.clock.timing.event.worker_roles`).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable
from itertools import chain

import numpy as np

from simdist._src.clock.network.flow_simulator import Route
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.segments import SegmentPipeline
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.color_refinement import Edges, assign_colors
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.worker_roles import AsymmetryError, Channel, Transfer, WorkerRoles
from simdist._src.clock.timing.network_symmetry import ChannelKind, NetworkSymmetry, list_channel_routes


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
        alike: dict[Hashable, list[Channel]] = defaultdict(list)
        for channel in dict.fromkeys(chain.from_iterable(channel.values() for channel in roles.channels)):
            alike[self._describe_channel(channel)].append(channel)
        self._numbers = {channel: number for number, channel in enumerate(chain.from_iterable(alike.values()))}
        devices = [id(compute.get_worker_model(worker)) for worker in range(network.workers)]
        workers = assign_colors(zip(roles.programs, devices, compute.slowness, strict=True))
        kinds = list(map(self._build_kind, alike.values()))
        routes = list_channel_routes(network, kinds)
        self._classes = NetworkSymmetry(network, workers, kinds, routes, self._list_memberships())
        self.representative: list[int] = self._classes.representatives[self._classes.worker_of].tolist()
        self.sharing = self._classes.sharing
        self._sizes = Counter(self._classes.channel_of)
        self._ranks = self._list_simulated_ranks()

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
        return self._sizes[self._classes.channel_of[self._numbers[channel]]] == 1

    def route(self, source: int, target: int) -> Route:
        """Return the route that stands for the messages between two workers, and for all others of their class."""
        return self._classes.get_route(self._numbers[Channel("", 0, (source, target))])

    def build_pipeline(self, channel: Channel, transfer: Transfer) -> SegmentPipeline:
        """Return the messages of a collective on one connection of each class."""
        if transfer not in self.roles.transfers[channel]:
            raise AsymmetryError
        key = channel.axis, *transfer
        return self._planner.build_pipeline(key, channel.number, self._classes, self._numbers[channel])

    def _describe_channel(self, channel: Channel) -> Hashable:
        """Return all that determines the times of a channel's collectives, apart from its workers and links."""
        if not channel.axis:
            return None
        planner = self._planner
        described: list[Hashable] = [len(channel.members)]
        for transfer in sorted(self.roles.transfers[channel]):
            if not 0 <= transfer[2] < len(channel.members):
                raise AsymmetryError
            plan = planner.select_plans(channel.axis, *transfer)[channel.number]
            tail = planner.stream_tails(channel.axis, *transfer)[channel.number]
            described += transfer, plan, tail, float(planner.slow_start_delays(channel.axis, *transfer)[channel.number])
            if len(planner.groups.by_axis[channel.axis]) == 1:  # a subgroup's kernels depend on its own time alone
                described.append(planner.uncontended_seconds(channel.members, *transfer, plan))
        return tuple(described)

    def _build_kind(self, channels: list[Channel]) -> ChannelKind:
        members = np.array([channel.members for channel in channels], dtype=np.intp)
        first = channels[0]
        if not first.axis:  # its only connection is from rank 0 to rank 1
            return ChannelKind(members, np.ones(1, dtype=np.intp), np.zeros(1, dtype=np.uint64))
        tables = [
            self._planner.tabulate_messages(first.axis, *transfer, first.number)
            for transfer in self.roles.transfers[first]
        ]
        return ChannelKind.from_tables(members, tables)

    def _list_memberships(self) -> list[Edges]:
        seats = [
            (worker, role, channel)
            for worker, worker_channels in enumerate(self.roles.channels)
            for role, channel in worker_channels.items()
        ]
        workers = np.array([worker for worker, _, _ in seats], dtype=np.intp)
        channels = np.array([self._numbers[channel] for _, _, channel in seats], dtype=np.intp)
        roles = assign_colors([role for _, role, _ in seats])
        # The ledger lists a collective as its first rank issued it.
        ranks = assign_colors([(role, worker == channel.members[0]) for worker, role, channel in seats])
        return [
            Edges("workers", workers, "channels", channels, ranks),
            Edges("channels", channels, "workers", workers, roles),
        ]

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
