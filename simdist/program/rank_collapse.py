"""Reporting of low-rank updates whose effective rank is far below the target. The run warns if this persists."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from simdist.program.worker import Worker

#: Marks an observation as a rank-collapse report, which is excluded from ``diagnostics.parquet``.
RANK_LOSS = "_rank_loss"


def report_rank_loss(
    worker: Worker, names: Sequence[str], step: int, kept: Tensor, rank: Tensor | int, nonzero: Tensor
) -> None:
    """Log each weight matrix whose low-rank update has under half the target rank, so that the run can warn of it.

    ``kept`` is each update's effective rank, ``rank`` its target (or one integer for all) and ``nonzero`` whether its
    gradient is nonzero, all ``[..., matrices]``. Matrices beyond ``len(names)`` are padding. ``step`` is the
    optimizer's own update count. Nothing is communicated, and only worker 0 logs, so the reports do not depend on how
    the workers are executed.
    """
    if worker.index or kept.is_meta:
        return
    ranks = kept.new_full(kept.shape, rank) if isinstance(rank, int) else rank
    columns = (x.reshape(-1, x.shape[-1])[0].tolist() for x in (kept, ranks, nonzero))
    for name, effective, target, has_gradient in zip(names, *columns, strict=False):
        if has_gradient and 2 * effective < target:
            worker.observe(matrix=name, update=step, kept=effective, rank=target, **{RANK_LOSS: True})
