"""Reports low-rank updates with under half the configured matrix rank. Five in a row for a weight cause a warning."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from simdist._src.worker.program.worker import Worker

#: Marks an observation as a rank-collapse report, which is excluded from ``diagnostics.parquet``.
RANK_LOSS = "_rank_loss"


class RankCheck(NamedTuple):
    """The ranks of a stack's updates, which stay on the device until the step ends; see :func:`report_rank_loss`."""

    names: Sequence[str]
    step: Tensor | int
    kept: Tensor
    rank: Tensor | int
    nonzero: Tensor

    def read(self) -> Iterator[dict[str, Any]]:
        """Yield a report for each matrix whose update has under half the target rank."""
        ranks = self.kept.new_full(self.kept.shape, self.rank) if isinstance(self.rank, int) else self.rank
        columns = (x.reshape(-1, x.shape[-1])[0].tolist() for x in (self.kept, ranks, self.nonzero))
        for name, count, rank, has_gradient in zip(self.names, *columns, strict=False):
            if has_gradient and 2 * count < rank:
                yield {"matrix": name, "update": int(self.step), "kept": int(count), "rank": int(rank), RANK_LOSS: True}


def report_rank_loss(
    worker: Worker, names: Sequence[str], step: Tensor | int, kept: Tensor, rank: Tensor | int, nonzero: Tensor
) -> None:
    """Log each weight matrix whose low-rank update has under half the target rank, for the rank-collapse warning.

    ``kept`` counts each update's nonzero directions. ``rank`` is the target. ``nonzero`` flags nonzero gradients. The
    tensors have the shape ``[..., matrices]``. Matrices beyond ``len(names)`` are padding. ``step`` counts optimizer
    updates. Nothing is communicated. Only worker 0 logs, so batching simulated workers does not change the log.
    """
    if not (worker.index or kept.is_meta):
        worker.observe(**{RANK_LOSS: RankCheck(names, step, kept, rank, nonzero)})
