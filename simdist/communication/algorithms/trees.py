"""Pairs of binary trees whose leaves are inner nodes of the other, and pieces that go up and down them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from simdist.communication.algorithms.streaming import Edges
from simdist.communication.algorithms.transfers import Column, Flags, Messages, Moves, Phase, cuts


def tree_pair(count: int) -> tuple[list[int], list[int]]:
    """Return the parent of each place (-1: the root) in both trees, as NCCL's ``ncclGetDtree`` builds them.

    >>> tree_pair(4)
    ([-1, 2, 0, 2], [1, 3, 1, -1])
    """
    first = [_parent(place, count) for place in range(count)]
    if count % 2:  # moved on by one
        moved = [first[place - 1] for place in range(count)]
        return first, [-1 if up == -1 else (up + 1) % count for up in moved]
    return first, [-1 if up == -1 else count - 1 - up for up in reversed(first)]


def _parent(place: int, count: int) -> int:
    if place == 0:
        return -1
    lowest_bit = place & -place
    above = (place ^ lowest_bit) | lowest_bit << 1
    return above if above < count else place ^ lowest_bit


@dataclass(frozen=True, eq=False)
class TreeEdges:
    """One move of each piece: who sends whom, how many steps after the piece sets out, up or down, in which tree."""

    source: Column
    target: Column
    delay: Column
    adds: Flags
    tree: Column
    trees: int

    @classmethod
    def of(cls, rows: list[tuple[int, int, int, bool, int]]) -> TreeEdges:
        """Build the columns; sorted, so that what one member sends another in a step is one message."""
        source, target, delay, adds, tree = np.array(sorted(rows), dtype=np.int64).T
        return cls(source, target, delay, adds.astype(bool), tree, int(tree.max()) + 1)

    @cached_property
    def ends(self) -> Edges:
        """The connections, without what travels on them when."""
        return Edges(self.source, self.target)

    @cached_property
    def way(self) -> float:
        """How long a piece travels through the trees, when all its members do with it is send and receive.

        In units of the time that the busiest member needs for its part in a piece: it may not be at work all that time.
        """
        steps, members = int(self.delay.max()) + 1, int(max(self.source.max(), self.target.max())) + 1
        busy = np.zeros((2, steps, members))
        for direction, ends in zip(busy, (self.source, self.target), strict=True):
            np.add.at(direction, (self.delay, ends), 1)
        return float(busy.max(axis=(0, 2)).sum() / busy.sum(axis=1).max())


def spanned(chains: Sequence[Sequence[int]], parents: Sequence[int], members: int) -> list[int]:
    """Return the parent of each member, where trees span the heads of chains."""
    parent = [-1] * members
    for chain, above in zip(chains, parents, strict=True):
        parent[chain[0]] = -1 if above == -1 else chains[above][0]
        for before, after in pairwise(chain):
            parent[after] = before
    return parent


def up_and_down(tree: int, parent: Sequence[int]) -> list[tuple[int, int, int, bool, int]]:
    """Return the moves of a piece up a tree and down again, as :meth:`TreeEdges.of` takes them."""
    depth, height = depths(parent), [0] * len(parent)
    for member in sorted(range(len(parent)), key=depth.__getitem__, reverse=True):
        if parent[member] >= 0:
            height[parent[member]] = max(height[parent[member]], height[member] + 1)
    edges, top = [], max(height)
    for member, above in enumerate(parent):
        if above >= 0:
            edges.append((member, above, height[member], True, tree))
            edges.append((above, member, top + depth[above], False, tree))
    return edges


def depths(parent: Sequence[int]) -> list[int]:
    """Return how far each member is from its root."""
    depth = [-1] * len(parent)
    for member in range(len(parent)):
        path = [member]
        while depth[path[-1]] < 0 and parent[path[-1]] >= 0:
            path.append(parent[path[-1]])
        top = max(depth[path[-1]], 0)
        for steps, one in enumerate(reversed(path)):
            depth[one] = top + steps
    return depth


def pipelined(edges: TreeEdges, payload_bytes: int, chunk: int) -> tuple[Phase, ...]:
    """Send one piece after the other along the edges; while all are busy with whole pieces, the rounds are alike."""
    parts = cuts(payload_bytes, edges.trees)
    pieces = max(1, -(-int(parts[1]) // chunk))  # the first part is the longest
    ends: npt.NDArray[np.int64] = np.arange(pieces + 1) * chunk
    cut = parts[:-1, None] + np.minimum(ends, np.diff(parts)[:, None])
    longest = int(edges.delay.max())
    steps = pieces + longest

    def moves(step: int) -> Moves:
        busy = (edges.delay <= step) & (step < edges.delay + pieces)
        tree, piece = edges.tree[busy], step - edges.delay[busy]
        return Moves(edges.source[busy], edges.target[busy], cut[tree, piece], cut[tree, piece + 1], edges.adds[busy])

    def build_phase(first: int, stop: int, alike: bool = False) -> Phase:
        def totals() -> list[Messages]:
            before, after = (cut[edges.tree, np.clip(step - edges.delay, 0, pieces)] for step in (first, stop))
            return [(edges.source, edges.target, after - before)]

        return Phase(stop - first, lambda step: moves(first + step), alike, totals=totals)

    alike = pieces - 1 - longest
    if alike <= 0:
        return (build_phase(0, steps),)
    drain = longest + alike
    return build_phase(0, longest), build_phase(longest, drain, alike=True), build_phase(drain, steps)
