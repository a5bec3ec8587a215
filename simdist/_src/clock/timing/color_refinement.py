"""Color refinement, which finds the nodes of a graph that their surroundings do not tell apart.

Each node has a *color* that labels its class. Colors are split until the partition is *equitable*: nodes of one color
have equally many neighbors of each color (Grohe, Kersting, Mladenov & Selman 2014, "Dimension reduction via colour
refinement").
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Colors: TypeAlias = "npt.NDArray[np.uint64]"
Index: TypeAlias = "npt.NDArray[np.intp]"


class Edges(NamedTuple):
    """Edges along which node ``sources[i]`` of the set ``source`` colors node ``targets[i]`` of the set ``target``."""

    source: str
    sources: Index
    target: str
    targets: Index
    labels: Colors | None = None

    def reverse(self) -> Edges:
        """Return the edges in the other direction."""
        return Edges(self.target, self.targets, self.source, self.sources, self.labels)


def refine_until_stable(initial: Mapping[str, Colors], edges: Sequence[Edges]) -> dict[str, Colors]:
    """Return the coarsest equitable colors of each set of nodes that keep the ``initial`` colors apart."""
    colors = dict(initial)
    count = 0
    while count < (count := sum(len(np.unique(labels)) for labels in colors.values())):
        for source, sources, target, targets, labels in edges:
            neighbors = colors[source][sources]
            colors[target] = absorb(colors[target], targets, neighbors if labels is None else refine(labels, neighbors))
    return colors


def absorb(colors: Colors, at: Index, neighbors: Colors) -> Colors:
    """Split ``colors`` by the multiset of their neighbors' colors; ``neighbors[i]`` is adjacent to ``at[i]``."""
    sums = np.zeros(len(colors), dtype=np.uint64)
    np.add.at(sums, at, hash_colors(hash_colors(neighbors)))
    return refine(colors, sums)


def number_classes(colors: Colors) -> tuple[Index, Index]:
    """Return the first node of each color in ascending order, and each node's index among these."""
    _, first, which = np.unique(colors, return_index=True, return_inverse=True)
    ordered = np.sort(first)
    return ordered, np.searchsorted(ordered, first)[which]


def assign_colors(values: Iterable[object]) -> Colors:
    """Return class labels that are equal where ``values`` are, numbered from 0 in order of first appearance."""
    numbers: dict[object, int] = {}
    return np.array([numbers.setdefault(value, len(numbers)) for value in values], dtype=np.uint64)


def hash_colors(colors: Colors) -> Colors:
    """Hash class labels to 64 bits (splitmix64: Steele, Lea & Flood 2014), so that sums distinguish multisets."""
    mixed = (colors + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return np.asarray(mixed ^ (mixed >> np.uint64(31)))


def refine(colors: Colors, more: Colors) -> Colors:
    """Return new class labels that are equal only where both ``colors`` and ``more`` are equal."""
    return hash_colors(hash_colors(colors) + more)
