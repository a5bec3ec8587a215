"""The CPU time of a job's collectives that a fitted link does not cover.

A link is fitted to all-reduces of one warm buffer. A job's calls also copy their tensors and fault in fresh memory,
which takes equally long on every link. Without a free core, gloo's threads also delay whatever they overlap with.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

#: A late wake-up can multiply the time of any one small all-reduce, so a call's cost is the median of so many sizes.
_SMALL_SIZES = 3


class WarmCost(NamedTuple):
    """The CPU seconds of the all-reduces that a link was fitted to, per call and per byte that a rank sends."""

    call_seconds: float
    byte_seconds: float


class CpuUse(NamedTuple):
    """What a profiled step needs of the cores.

    Attributes:
        calls: the number of a rank's collectives.
        collective_seconds: the CPU time of those calls in all threads of a rank, or zero if none of them blocks.
        least_step_seconds: the CPU time of all ranks, divided by their cores.
    """

    calls: float
    collective_seconds: float
    least_step_seconds: float


def fit_warm_cost(cpu_seconds: Mapping[int, float], ranks: int) -> WarmCost:
    """Return the cost from the smallest and the largest all-reduces, given a rank's CPU seconds by payload in bytes."""
    call_seconds = statistics.median(cpu_seconds[size] for size in sorted(cpu_seconds)[:_SMALL_SIZES])
    largest = max(cpu_seconds)
    sent_bytes = 2 * largest * (ranks - 1) / ranks
    return WarmCost(call_seconds, max(0.0, cpu_seconds[largest] - call_seconds) / sent_bytes)


def share_cores(seconds: Sequence[float], pools: Sequence[tuple[Hashable, float]]) -> float:
    """Return how long the busiest cores need for the ranks' ``seconds``.

    ``pools`` identifies the cores of each rank, with the number of them.

    >>> share_cores([3, 2, 2, 1], [("a", 2)] * 4), share_cores([3, 2, 2, 1], [("a", 2), ("b", 2)] * 2)
    (4.0, 2.5)
    """
    busy: dict[Hashable, float] = defaultdict(float)
    for task_seconds, (pool, size) in zip(seconds, pools, strict=True):
        busy[pool] += task_seconds / size
    return max(busy.values())


def estimate_host_seconds(
    use: CpuUse, warm: WarmCost, sent_bytes: float, ranks_per_core: float, step_seconds: float
) -> float:
    """Return the seconds that the host adds to a step.

    Args:
        sent_bytes: by one rank in a step.
        step_seconds: the prediction from the computation and the link alone.
    """
    covered = use.calls * warm.call_seconds + sent_bytes * warm.byte_seconds
    excess = (use.collective_seconds - covered) * ranks_per_core
    return max(0.0, excess, use.least_step_seconds - step_seconds)
