"""Bytes by method, summed over all workers: those that cross the slow links, and the total."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from simdist.results.compare.methods import Method
from simdist.results.compare.timings import key_without_bandwidth
from simdist.results.io.run_reader import Run
from simdist.results.io.schemas import Column

BYTES_NOTE = "Bytes are summed over all workers. Slow links are those whose rate is network.bandwidth."


def get_slow_link_bytes(run: Run, conditions: Mapping[str, Any] | None) -> float | None:
    """Return a run's slow-link bytes per step, or None if unknown.

    Args:
        conditions: the network that the run is compared on (default: its own). A retiming on another topology has
            other slow links.
    """
    if conditions is None or (key := key_without_bandwidth(conditions)) == key_without_bandwidth(run.conditions):
        return run.bottleneck_bytes_per_step
    sizes = (
        retiming.bottleneck_bytes_per_step
        for retiming in run.retimed
        if key_without_bandwidth(retiming.conditions) == key
    )
    return next((size for size in sizes if size is not None), None)


def measure_traffic(
    methods: Sequence[Method], conditions: Mapping[str, Any] | None = None
) -> dict[str, dict[str, float]]:
    """Return mean bytes per step by method: ``slow-link`` (if known for every run), then ``total``."""
    total = {method.label: fmean(run.total_bytes_per_step for run in method.runs) for method in methods}
    slow = {method.label: [get_slow_link_bytes(run, conditions) for run in method.runs] for method in methods}
    if any(None in sizes for sizes in slow.values()):
        return {"total": total}
    return {"slow-link": {label: fmean(size or 0 for size in sizes) for label, sizes in slow.items()}, "total": total}


def accumulate_slow_link_bytes(run: Run, conditions: Mapping[str, Any] | None) -> Column:
    """Return cumulative slow-link bytes, shape [steps].

    Exact on the run's own topology. A retiming on another topology stores only the mean per step, so every step gets
    the same share of its total.
    """
    slow = get_slow_link_bytes(run, conditions)
    if slow == run.bottleneck_bytes_per_step and (exact := run.cumulative_bottleneck_bytes) is not None:
        return exact
    return run.steps["sent_bytes_total"] * (slow / run.total_bytes_per_step if slow else 0.0)
