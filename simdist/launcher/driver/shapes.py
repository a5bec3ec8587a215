"""What a launch with ``--shapes-only`` adds to its summary: peak memory, and a note on placeholders."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist.errors import join_first
from simdist.launcher.protocol import ShapeReport
from simdist.runs.retime.launch_shares import assess_memory
from simdist.timing.compute.settings import ComputeSettings

#: The most lines that a note names.
_MAX_LINES = 12


def summarize_memory(reports: Sequence[tuple[int, ShapeReport]], compute: ComputeSettings) -> dict[str, Any]:
    """Return ``peak_memory`` of ``summary.json``: the figures of the largest rank, and of each that ran."""
    ranks = [
        {"rank": rank, "in_use_bytes": x.memory.in_use, "reserved_bytes": x.memory.reserved} for rank, x in reports
    ]
    largest = max(ranks, key=lambda entry: entry["reserved_bytes"])
    caveats = dict(dict(reports)[largest["rank"]].caveat_bytes)
    return assess_memory({**largest, "ranks": ranks, "caveat_bytes": caveats}, compute)


def review_shapes(reports: Sequence[tuple[int, ShapeReport]]) -> list[str]:
    """Return the note on the lines that read placeholders, if any did."""
    notes = []
    if lines := join_first([*dict.fromkeys(line for _, report in reports for line in report.reads)], _MAX_LINES):
        notes.append(
            f"these lines read placeholders, so their output means nothing and their branches may differ: {lines}"
        )
    return notes
