"""Limits of the ``program.json`` files in format 1 folders."""

from __future__ import annotations

from collections.abc import Iterable

from simdist.communication.descriptors import ComputeOp, StepOps
from simdist.timing.compute.model import OPTIMIZER

MISSING_COSTS_NOTE = (
    "recorded before simdist modeled the cost of compression, so compression takes almost no time and optimizer "
    "updates run at the matmul rate; rerun it to include these costs (docs/costs.md)"
)


def lacks_costs(program: Iterable[StepOps]) -> bool:
    """Return whether steps hold only FLOP counts, in which case no update names its optimizer."""
    ops = [op for step in set(program) for wave in step for op in wave if isinstance(op, ComputeOp)]
    updates = [op for op in ops if op.purpose == OPTIMIZER]
    return bool(updates) and not any(op.method for op in updates)
