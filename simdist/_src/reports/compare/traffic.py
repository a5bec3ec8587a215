"""Bytes that each method sends: in total, and over the slow links (those whose rate is ``network.bandwidth``)."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from simdist._src.reports.compare.budgets import merge_totals
from simdist._src.reports.compare.methods import Method
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Column

BYTES_NOTE = "Bytes are summed over all workers. Slow links are those whose rate is network.bandwidth."


def measure_traffic(methods: Sequence[Method]) -> dict[str, dict[str, float]]:
    """Return mean bytes per step of all workers, as kind -> method -> bytes.

    The kinds are ``slow-link`` (links whose rate is ``network.bandwidth``; only if known for every run) and ``total``.
    """
    total = {method.label: fmean(run.total_bytes_per_step for run in method.runs) for method in methods}
    slow = {method.label: [run.bottleneck_bytes_per_step for run in method.runs] for method in methods}
    if any(None in sizes for sizes in slow.values()):
        return {"total": total}
    return {"slow-link": {label: fmean(size or 0 for size in sizes) for label, sizes in slow.items()}, "total": total}


def accumulate_slow_link_bytes(run: Run) -> Column:
    """Return the cumulative bytes over links whose rate is ``network.bandwidth``, or zeros if unknown: [steps]."""
    if run.budgets:
        return merge_totals([*map(accumulate_slow_link_bytes, run.budgets)])
    sent = run.cumulative_bottleneck_bytes
    return 0.0 * run.steps["sent_bytes_total"] if sent is None else sent
