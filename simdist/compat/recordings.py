"""Limits of the ``program.json`` files in format 1 folders."""

from __future__ import annotations

from collections.abc import Iterable

from simdist.communication.descriptors import ComputeOp, StepOps
from simdist.timing.compute.model import OPTIMIZER

MISSING_COSTS_NOTE = (
    "recorded before encoding, decoding and compressing had a price: here they take next to no time, and updates the "
    "time of matrix products; run it again for their own (docs/costs.md)"
)


def lacks_costs(program: Iterable[StepOps]) -> bool:
    """Return whether steps hold only FLOP counts, in which case no update names its optimizer."""
    ops = [op for step in set(program) for wave in step for op in wave if isinstance(op, ComputeOp)]
    updates = [op for op in ops if op.purpose == OPTIMIZER]
    return bool(updates) and not any(op.method for op in updates)
