"""How a low-rank method reports an update that lost most of its rank; the driver warns if that persists."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from simdist.program.worker import Worker

#: the key of observations that are such reports and stay out of ``diagnostics.parquet``
RANK_LOSS = "_rank_loss"


def report_rank_loss(
    worker: Worker, names: Sequence[str], step: int, kept: Tensor, rank: Tensor | int, nonzero: Tensor
) -> None:
    """Report each matrix whose update has less than half its rank. Nothing is communicated.

    Only the first worker reports, and a cohort reports for its first member, so all engines agree.

    Args:
        names: the first ``len(names)`` of the c matrices; the others are padding.
        step: the method's own count of updates.
        kept: ``[..., c]``, directions in each update.
        rank: directions that it should have, ``[..., c]`` or one number for all.
        nonzero: ``[..., c]``, whether the gradient is nonzero.
    """
    if worker.index or kept.is_meta:
        return
    ranks = kept.new_full(kept.shape, rank) if isinstance(rank, int) else rank
    columns = (x.reshape(-1, x.shape[-1])[0].tolist() for x in (kept, ranks, nonzero))
    for name, found, wanted, moves in zip(names, *columns, strict=False):
        if moves and 2 * found < wanted:
            worker.observe(matrix=name, update=step, kept=found, rank=wanted, **{RANK_LOSS: True})
