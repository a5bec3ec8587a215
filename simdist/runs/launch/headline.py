"""The answer that ``simdist launch`` leads with: the time of a step, and the communication that dominates it."""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from simdist.communication.ledger import Ledger


def summarize_steps(rows: Sequence[Mapping[str, Any]], ledger: Ledger) -> dict[str, Any]:
    """Return the ``summary.json`` entries ``step_seconds`` and ``communication``, the latter with the slowest first.

    Both describe the steps between the first, which includes the script's setup, and the last, which includes whatever
    follows training; with fewer than three steps, all of them. ``step_seconds`` is their mean.
    """
    ends = [0.0, *(row["simulated_seconds"] for row in rows)]
    steps = range(2, len(rows)) if len(rows) > 2 else range(1, len(rows) + 1)
    if not steps:
        return {"step_seconds": 0.0, "communication": []}
    columns = ledger.columns()
    spans: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    sent, calls = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    names = "step", "op", "purpose", "sent_bytes_total", "group_size", "start_seconds", "end_seconds"
    table: list[Any] = [columns[name] for name in names]
    for step, op, purpose, size, members, start, end in zip(*table, strict=True):
        if step in steps:
            spans[op, purpose].append((start, end))
            sent[op, purpose] += size
            calls[op, purpose] += 1 if op == "send" else members
    workers = ledger.mesh.workers
    kinds = [
        {
            "op": op,
            "purpose": purpose,
            "calls_per_worker_per_step": calls[op, purpose] / workers / len(steps),
            "sent_bytes_per_worker_per_step": sent[op, purpose] / workers / len(steps),
            "seconds_per_step": _measure_union(intervals) / len(steps),
        }
        for (op, purpose), intervals in spans.items()
    ]
    seconds = statistics.fmean([end - start for start, end in pairwise(ends)][steps.start - 1 : steps.stop - 1])
    return {
        "step_seconds": seconds,
        "communication": sorted(kinds, key=lambda kind: -float(str(kind["seconds_per_step"]))),
    }


def _measure_union(intervals: list[tuple[float, float]]) -> float:
    """Return the seconds during which at least one of the intervals is open."""
    parts, covered = [], 0.0
    for start, end in sorted(intervals):
        parts.append(max(0.0, end - max(start, covered)))
        covered = max(covered, end)
    return math.fsum(parts)
