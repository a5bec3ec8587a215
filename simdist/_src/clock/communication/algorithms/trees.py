"""Construction of double binary trees, and pipelined transfers over them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.pipelining import Edges
from simdist._src.clock.communication.algorithms.transfers import (
    BoolArray,
    IntArray,
    Messages,
    Moves,
    Phase,
    chunk_offsets,
)


def build_tree_pair(count: int) -> tuple[list[int], list[int]]:
    """Return the parent arrays of the two trees that NCCL's ``ncclGetDtree`` builds; a root has parent -1.

    >>> build_tree_pair(4)
    ([-1, 2, 0, 2], [1, 3, 1, -1])
    """
    first = [_parent(node, count) for node in range(count)]
    if count % 2:  # The second tree is shifted by one for odd counts and mirrored for even counts.
        shifted = [first[node - 1] for node in range(count)]
        return first, [-1 if parent == -1 else (parent + 1) % count for parent in shifted]
    return first, [-1 if parent == -1 else count - 1 - parent for parent in reversed(first)]


def _parent(node: int, count: int) -> int:
    if node == 0:
        return -1
    lowest_bit = node & -node
    parent = (node ^ lowest_bit) | lowest_bit << 1
    return parent if parent < count else node ^ lowest_bit


@dataclass(frozen=True, eq=False)
class TreeEdges:
    """The directed edges that every pipelined piece traverses in a set of trees, as parallel arrays.

    Attributes:
        source, target: sending and receiving ranks.
        delay: number of rounds between a piece entering the tree and its transfer over the edge.
        adds: True for reduce edges (upward), False for broadcast edges (downward).
        tree: index of the edge's tree.
        trees: number of trees.
    """

    source: IntArray
    target: IntArray
    delay: IntArray
    adds: BoolArray
    tree: IntArray
    trees: int

    @classmethod
    def from_rows(cls, rows: list[tuple[int, int, int, bool, int]]) -> TreeEdges:
        """Build the arrays from one tuple per edge, sorted so that transfers between the same ranks are adjacent."""
        source, target, delay, adds, tree = np.array(sorted(rows), dtype=np.int64).T
        return cls(source, target, delay, adds.astype(bool), tree, int(tree.max()) + 1)

    @cached_property
    def endpoints(self) -> Edges:
        """The source and target ranks of the edges."""
        return Edges(self.source, self.target)

    @cached_property
    def relative_traversal_time(self) -> float:
        """The time for one piece to traverse the trees, relative to the busiest rank's transfer time per piece.

        Only sending and receiving are counted. The ratio exceeds 1 if that rank is idle during part of the traversal.
        """
        steps, members = int(self.delay.max()) + 1, int(max(self.source.max(), self.target.max())) + 1
        busy = np.zeros((2, steps, members))
        for direction, ends in zip(busy, (self.source, self.target), strict=True):
            np.add.at(direction, (self.delay, ends), 1)
        return float(busy.max(axis=(0, 2)).sum() / busy.sum(axis=1).max())


def connect_chains(chains: Sequence[Sequence[int]], parents: Sequence[int], members: int) -> list[int]:
    """Return each rank's parent in a tree built from ``chains``, lists in which each rank is the next one's parent.

    ``parents[i]`` is the chain whose first rank is the parent of chain i's first rank, or -1 for the root.
    """
    parent = [-1] * members
    for chain, above in zip(chains, parents, strict=True):
        parent[chain[0]] = -1 if above == -1 else chains[above][0]
        for before, after in pairwise(chain):
            parent[after] = before
    return parent


def build_all_reduce_edges(tree: int, parent: Sequence[int]) -> list[tuple[int, int, int, bool, int]]:
    """Return the edges that reduce up a tree and broadcast back down, as rows for :meth:`TreeEdges.from_rows`."""
    depth, height = compute_depths(parent), [0] * len(parent)
    for member in sorted(range(len(parent)), key=depth.__getitem__, reverse=True):
        if parent[member] >= 0:
            height[parent[member]] = max(height[parent[member]], height[member] + 1)
    edges, top = [], max(height)
    for member, above in enumerate(parent):
        if above >= 0:
            edges.append((member, above, height[member], True, tree))
            edges.append((above, member, top + depth[above], False, tree))
    return edges


def compute_depths(parent: Sequence[int]) -> list[int]:
    """Return the depth of each node in a tree, given its parent array."""
    depth = [-1] * len(parent)
    for member in range(len(parent)):
        path = [member]
        while depth[path[-1]] < 0 and parent[path[-1]] >= 0:
            path.append(parent[path[-1]])
        top = max(depth[path[-1]], 0)
        for steps, node in enumerate(reversed(path)):
            depth[node] = top + steps
    return depth


def build_pipeline_phases(edges: TreeEdges, payload_bytes: int, chunk: int) -> tuple[Phase, ...]:
    """Return the rounds that pipeline a payload over tree edges in pieces of ``chunk`` bytes, grouped into phases.

    A long enough pipeline has three phases: fill, a steady state of identical rounds, and drain.
    """
    parts = chunk_offsets(payload_bytes, edges.trees)
    pieces = max(1, -(-int(parts[1]) // chunk))  # The first part is the longest.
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
