"""The answer that ``simdist launch`` leads with: the time of a step, and the communication in it."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from simdist._src.clock.communication.ledger import Ledger
from simdist._src.runs.storage.steady_steps import SteadySteps, count_warmup_steps, find_steady_steps
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS

#: A transfer of at most this many bytes, or this many per rank, carries metrics or flags instead of a model.
_MAX_METRIC_BYTES, _MAX_METRIC_BYTES_PER_RANK = 256, 16


def summarize_steps(rows: Sequence[Mapping[str, Any]], ledger: Ledger) -> dict[str, Any]:
    """Return the ``summary.json`` entry ``steady_steps``, and the means over those steps.

    They are ``step_seconds``, ``steady_means`` and ``communication`` (slowest first);
    see :mod:`simdist._src.runs.storage.steady_steps`.
    """
    if not rows:
        return {"step_seconds": 0.0, "communication": []}
    columns: dict[str, Any] = ledger.columns()
    # The column names all groups "workers". Those along one axis of a device mesh share their size and stride.
    _, entries, indices = ledger.index_rows()
    axes = [f"{x.group_size}/{x.workers[1] - x.workers[0]}" if len(x.workers) > 1 else x.axis for x in entries]
    steady = find_steady_steps(
        {**columns, "axis": [axes[index] for index in indices]}, len(rows), count_warmup_steps(rows)
    )
    # The times in flight, apart for each time that a step counts.
    spans: dict[tuple[str, str], dict[int, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))
    sent, calls = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    names = "step", "op", "purpose", "sent_bytes_total", "group_size", "start_seconds", "end_seconds"
    for step, op, purpose, size, members, start, end in zip(*(columns[name] for name in names), strict=True):
        for copy in range(steady.weigh(step)):
            spans[op, purpose][copy].append((start, end))
            sent[op, purpose] += size
            calls[op, purpose] += 1 if op == "send" else members
    workers = ledger.mesh.workers
    kinds: list[dict[str, Any]] = [
        {
            "op": op,
            "purpose": purpose,
            "calls_per_worker_per_step": calls[op, purpose] / workers / steady.length,
            "sent_bytes_per_worker_per_step": sent[op, purpose] / workers / steady.length,
            "seconds_per_step": sum(map(_measure_union, copies.values())) / steady.length,
        }
        for (op, purpose), copies in spans.items()
    ]
    means = {f"{name}_per_step": steady.average([*accumulate(row[name] for row in rows)]) for name in STEP_TIME_COLUMNS}
    return {
        "step_seconds": steady.average([row["simulated_seconds"] for row in rows]),
        "steady_means": {**means, "sent_bytes_per_worker_per_step": sent.total() / workers / steady.length},
        "communication": sorted(kinds, key=lambda kind: -kind["seconds_per_step"]),
        "steady_steps": steady._asdict(),
    }


def count_isolated_groups(ledger: Ledger, steady: SteadySteps) -> int:
    """Return the number of sets of ranks that exchange nothing but metrics with each other in the steady steps."""
    groups = {rank: frozenset([rank]) for rank in range(ledger.mesh.workers)}
    for entry, count in ledger.count_transfers(steady.weigh):
        limit = max(_MAX_METRIC_BYTES, _MAX_METRIC_BYTES_PER_RANK * entry.group_size)
        if count and (entry.payload_bytes > limit or entry.purpose in ("grad_reduce", "activations")):
            joined = frozenset[int]().union(*{groups[rank] for rank in entry.workers})
            groups.update(dict.fromkeys(joined, joined))
    return len(set(groups.values()))


def _measure_union(intervals: list[tuple[float, float]]) -> float:
    """Return the seconds during which at least one of the intervals is open."""
    parts, covered = [], 0.0
    for start, end in sorted(intervals):
        parts.append(max(0.0, end - max(start, covered)))
        covered = max(covered, end)
    return math.fsum(parts)
