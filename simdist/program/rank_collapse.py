"""Reporting of low-rank updates that lost most of their rank. The driver warns if the collapse persists."""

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
    """Report each matrix whose update has less than half the target rank. Nothing is communicated.

    Only worker 0 reports, and a cohort reports for its first worker, so all engines give the same reports.

    Args:
        names: Names of the first ``len(names)`` of the c stacked matrices. The rest are padding.
        step: The optimizer's own update count.
        kept: Effective rank of each update, ``[..., c]``.
        rank: Target rank, ``[..., c]`` or one integer for all matrices.
        nonzero: Whether each gradient is nonzero, ``[..., c]``.
    """
    if worker.index or kept.is_meta:
        return
    ranks = kept.new_full(kept.shape, rank) if isinstance(rank, int) else rank
    columns = (x.reshape(-1, x.shape[-1])[0].tolist() for x in (kept, ranks, nonzero))
    for name, effective, target, has_gradient in zip(names, *columns, strict=False):
        if has_gradient and 2 * effective < target:
            worker.observe(matrix=name, update=step, kept=effective, rank=target, **{RANK_LOSS: True})
