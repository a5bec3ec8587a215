"""The workers that have equal times as long as collectives do not contend, so that the closed form evaluates one."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from simdist._src.clock.timing.color_refinement import Colors, Index, number_classes, refine, refine_until_stable
from simdist._src.clock.timing.event.types import MeshGroups
from simdist._src.clock.timing.graph.symmetry import list_memberships


class GroupClasses(NamedTuple):
    """The classes of one mesh axis's process groups.

    Attributes:
        first: the first group of each class; shape [classes].
        groups: all groups of each class.
        members: the classes of the workers in each, with repeats that fill the rows; shape [classes, any].
        of_workers: the class of groups that each class of workers belongs to.
    """

    first: Index
    groups: list[list[int]]
    members: Index
    of_workers: Index


class WorkerClasses(NamedTuple):
    """The ``first`` worker of each class, the class of each worker, and the classes of each axis's process groups."""

    first: Index
    of_workers: Index
    axes: dict[str, GroupClasses]


def classify_workers(mesh: tuple[int, ...], workers: Colors, groups: Mapping[str, Colors]) -> WorkerClasses:
    """Split the colors of workers, and of the process groups on some mesh axes, until they agree with each other."""
    return _classify(mesh, workers.tobytes(), tuple((axis, colors.tobytes()) for axis, colors in groups.items()))


@lru_cache(maxsize=64)
def _classify(mesh: tuple[int, ...], workers: bytes, groups: tuple[tuple[str, bytes], ...]) -> WorkerClasses:
    index = MeshGroups(mesh).index
    channels = [np.empty(0, dtype=np.uint64)]
    for number, (_, packed) in enumerate(groups):
        channels.append(refine(np.frombuffer(packed, dtype=np.uint64), np.array([number], dtype=np.uint64)))
    initial = {"workers": np.frombuffer(workers, dtype=np.uint64), "channels": np.concatenate(channels)}
    colors = refine_until_stable(initial, list_memberships([index[axis] for axis, _ in groups]))
    first, of_workers = number_classes(colors["workers"])
    return WorkerClasses(first, of_workers, {axis: _classify_groups(of_workers[index[axis]]) for axis, _ in groups})


def _classify_groups(classes: Index) -> GroupClasses:
    """Classify process groups by the ``classes`` [groups, ranks] of their workers. Each occurs in only one class."""
    groups: dict[tuple[int, ...], list[int]] = {}
    for number, row in enumerate(classes.tolist()):
        groups.setdefault(tuple(sorted(set(row))), []).append(number)
    width = max(map(len, groups))
    members = np.array([members + members[:1] * (width - len(members)) for members in groups], dtype=np.intp)
    of_workers = np.empty(classes.max() + 1, dtype=np.intp)
    of_workers[members] = np.arange(len(members))[:, None]
    return GroupClasses(
        np.array([members[0] for members in groups.values()]), list(groups.values()), members, of_workers
    )
