"""Detection of repetition in recorded sequences of steps or operations."""

from __future__ import annotations

from collections.abc import Hashable, Sequence


def find_period(items: Sequence[Hashable]) -> int:
    """Return the smallest p with ``items[i] == items[i + p]`` for all i, by the Knuth-Morris-Pratt prefix function.

    >>> find_period("abaabaab"), find_period("aaab"), find_period("")
    (3, 4, 0)
    """
    borders = [0] * len(items)
    for end in range(1, len(items)):
        length = borders[end - 1]
        while length and items[end] != items[length]:
            length = borders[length - 1]
        borders[end] = length + (items[end] == items[length])
    return len(items) - borders[-1] if items else 0
