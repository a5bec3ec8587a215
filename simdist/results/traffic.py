"""Bytes by method, summed over all workers: those that cross the slow links, and the total."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from simdist.results.methods import Method

BYTES_NOTE = "Bytes are summed over all workers. Slow links are those whose rate is network.bandwidth."


def measure_traffic(methods: Sequence[Method]) -> dict[str, dict[str, float]]:
    """Return mean bytes per step by method: ``slow-link`` (if known for every run), then ``total``."""
    total = {method.label: fmean(run.total_bytes_per_step for run in method.runs) for method in methods}
    if any(run.bottleneck_bytes_per_step is None for method in methods for run in method.runs):
        return {"total": total}
    slow = {method.label: fmean(run.bottleneck_bytes_per_step or 0 for run in method.runs) for method in methods}
    return {"slow-link": slow, "total": total}
