"""The workers and process groups that behave identically in one lockstep step."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.network import Index, Network
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.color_refinement import Colors, Edges, assign_colors
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.graph.tasks import StepGraph
from simdist._src.clock.timing.graph.uniform_closed_form import is_uniform
from simdist._src.clock.timing.network_symmetry import ChannelKind, NetworkSymmetry, color_delays, list_channel_routes

_MAX_CACHED = 128

_Transfer = tuple[str, str, int, int]


@dataclass(frozen=True, eq=False)
class StepSymmetry:
    """The ``classes`` of a step, whose ``channels`` are numbered by (mesh axis, index of the process group)."""

    classes: NetworkSymmetry
    groups: MeshGroups
    channels: dict[tuple[str, int], int]
    _found: dict[tuple[str, int], tuple[int, tuple[int, ...]]] = field(default_factory=dict)

    def find_group(self, axis: str, of_class: int) -> tuple[int, tuple[int, ...]]:
        """Return the index of the process group that is simulated for a class of workers, and the classes in it."""
        if (axis, of_class) not in self._found:
            number = self.groups.index_of(axis, int(self.classes.representatives[of_class]))
            members = tuple(dict.fromkeys(self.classes.worker_of[self.groups.index[axis][number]].tolist()))
            self._found.update({(axis, member): (number, members) for member in members})
        return self._found[axis, of_class]


def find_symmetry(
    graph: StepGraph, network: Network, planner: AlgorithmSelector, seconds: Floats, lag: Floats
) -> StepSymmetry | None:
    """Group a step's workers and connections that have identical timing, or return None if all are distinct.

    The arguments are those of :class:`simdist._src.clock.timing.graph.flow_replay.FlowReplay`. Networks with the same
    routes share the result, because it depends only on the order of the capacities and on which times are equal.
    """
    transfers: dict[str, dict[_Transfer, Hashable]] = {}
    for task in graph.tasks:
        if task.collective is not None:
            own = transfers.setdefault(task.collective.axis, {})
            if not task.is_diagnostic and task.transfer not in own:
                own[task.transfer] = planner.describe_plans(*task.transfer)
    alike = [(axis, part) for axis, keys in transfers.items() for part in _partition_groups(planner, axis, [*keys])]
    workers = color_workers(seconds, lag)
    layout = planner.mesh, workers.tobytes(), *alike
    known: dict[Hashable, StepSymmetry] = network.order_results.setdefault(StepSymmetry, {})
    by_sizes = layout, *(item for counts in transfers.values() for item in counts.items())
    if (symmetry := known.get(by_sizes)) is None:
        kinds = []
        for axis, numbers in alike:
            tables = [planner.tabulate_messages(*key, numbers[0]) for key in transfers[axis]]
            kinds.append(ChannelKind.from_tables(planner.groups.index[axis][list(numbers)], tables))
        channels = [(axis, number) for axis, numbers in alike for number in numbers]
        numbered = {key: index for index, key in enumerate(channels)}
        symmetry = StepSymmetry(_find_classes(network, workers, kinds), planner.groups, numbered)
        if len(known) >= _MAX_CACHED:
            known.clear()
        known[by_sizes] = symmetry
    if not symmetry.classes.saves_work:
        return None
    return replace(symmetry, classes=symmetry.classes.with_capacities(network))


def _find_classes(network: Network, workers: Colors, kinds: Sequence[ChannelKind]) -> NetworkSymmetry:
    """Return the classes, which other sizes and latencies share if the same connections are alike."""
    routes = list_channel_routes(network, kinds)
    key = (
        workers.tobytes(),
        network.capacity_order,
        color_delays(routes).tobytes(),
        *(kind.describe() for kind in kinds),
    )
    known: dict[Hashable, NetworkSymmetry] = network.path_results.setdefault(NetworkSymmetry, {})
    if key not in known:
        if len(known) >= _MAX_CACHED:
            known.clear()
        known[key] = NetworkSymmetry(
            network, workers, kinds, routes, list_memberships([kind.members for kind in kinds])
        )
    return known[key].with_delays(routes)


def _partition_groups(planner: AlgorithmSelector, axis: str, transfers: Sequence[_Transfer]) -> list[tuple[int, ...]]:
    """Return the sets of an axis's process groups that run ``transfers`` with the same algorithms and tails."""
    algorithms: list[list[Hashable]] = [[] for _ in planner.groups.by_axis[axis]]
    for key in transfers:
        tails = planner.stream_tails(*key)
        for number, groups in enumerate(planner.group_by_plan(*key).values()):
            for group in groups:
                algorithms[group].append((number, tails[group]))
    parts: dict[Hashable, list[int]] = defaultdict(list)
    for group, group_algorithms in enumerate(algorithms):
        parts[tuple(group_algorithms)].append(group)
    return list(map(tuple, parts.values()))


def list_memberships(tables: Sequence[Index]) -> list[Edges]:
    """Return the edges between ``workers`` and ``channels``, which are the consecutive rows of ``tables``."""
    if not tables:
        return []
    sizes = np.repeat([table.shape[1] for table in tables], [len(table) for table in tables])
    workers = np.concatenate([table.ravel() for table in tables])
    edges = Edges("workers", workers, "channels", np.repeat(np.arange(len(sizes)), sizes))
    return [edges, edges.reverse()]


def color_workers(seconds: Floats, lag: Floats) -> Colors:
    """Return colors that are equal for workers with the same task durations [tasks, workers] and start [workers]."""
    if is_uniform(seconds):
        return np.zeros(len(lag), dtype=np.uint64) if is_uniform(lag) else assign_colors(lag.tolist())
    columns = np.ascontiguousarray(np.vstack([lag, seconds]).T)
    return assign_colors([row.tobytes() for row in columns])
