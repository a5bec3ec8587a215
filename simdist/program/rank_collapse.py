"""Reports low-rank updates with under half the configured matrix rank. Five in a row for a weight cause a warning."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

    from simdist.program.worker import Worker

#: Marks an observation as a rank-collapse report, which is excluded from ``diagnostics.parquet``.
RANK_LOSS = "_rank_loss"


def report_rank_loss(
    worker: Worker, names: Sequence[str], step: Tensor | int, kept: Tensor, rank: Tensor | int, nonzero: Tensor
) -> None:
    """Log each weight matrix whose low-rank update has under half the target rank, for the rank-collapse warning.

    ``kept`` counts each update's nonzero directions. ``rank`` is the target. ``nonzero`` flags nonzero gradients. The
    tensors have the shape ``[..., matrices]``. Matrices beyond ``len(names)`` are padding. ``step`` counts optimizer
    updates. Nothing is communicated. Only worker 0 logs, so batching simulated workers does not change the log.
    """
    if worker.index or kept.is_meta:
        return
    ranks = kept.new_full(kept.shape, rank) if isinstance(rank, int) else rank
    kept, ranks, nonzero = (x.reshape(-1, x.shape[-1])[0, : len(names)] for x in (kept, ranks, nonzero))
    # Each read makes a GPU synchronize, so only these flags are read in a healthy step.
    for index, has_collapsed in enumerate((nonzero & (2 * kept < ranks)).tolist()):
        if has_collapsed:
            counts = {"update": int(step), "kept": int(kept[index]), "rank": int(ranks[index])}
            worker.observe(matrix=names[index], **counts, **{RANK_LOSS: True})
