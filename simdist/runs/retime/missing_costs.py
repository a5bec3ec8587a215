"""Detection of old ``program.json`` recordings (folder format 1) that lack compression and optimizer costs."""

from __future__ import annotations

from collections.abc import Iterable

from simdist.communication.descriptors import ComputeOp, StepOps
from simdist.timing.compute.roofline import OPTIMIZER

MISSING_COSTS_NOTE = (
    "recorded before simdist modeled the cost of compression, so compression takes almost no time and optimizer "
    "updates run at the matmul rate; rerun it to include these costs (docs/costs.md)"
)


def lacks_costs(program: Iterable[StepOps]) -> bool:
    """Return whether recorded steps predate the cost model for compression and optimizers, and hold only FLOPs.

    Such recordings are recognized by optimizer updates that do not name their optimizer.
    """
    ops = [op for step in set(program) for wave in step for op in wave if isinstance(op, ComputeOp)]
    updates = [op for op in ops if op.purpose == OPTIMIZER]
    return bool(updates) and not any(op.method for op in updates)
