"""Dion3, or NorDion2 (microsoft/dion ``nordion2.py``): Dion2 on rows, followed by row normalization.

Let O be the orthogonalized selected rows I, scattered into a zero tensor ``[matrices, rows, cols]``, and v a running
second moment with one scalar per row:

    s = mean over columns of O^2;  v[I] <- beta2 v[I] + (1 - beta2) s[I]
    O <- O / (sqrt(v) + 1e-8), rescaled to its previous Frobenius norm

v is per row and needs no communication. The rescaling does, as in NorMuon. ``rescale="exact"`` preserves the norm of
the full matrix by all-reducing two scalars per matrix over F shards, ``2 (F-1)/F * 2`` elements per worker and matrix.
``rescale="shard"`` preserves the norm of each shard, as microsoft/dion does; it sends nothing, but its result depends
on the number of shards.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.catalog.optimizers.dion2_base import SubmatrixOptimizer
from simdist._src.extras.catalog.optimizers.row_norms import (
    EPS,
    average_squares,
    frobenius_norms,
    init_row_squares,
    normalize_rows,
)
from simdist._src.training.optimizers.base import Decay, Stack, optimizers
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.program import Worker


class Dion3State(NamedTuple):
    """Dion3 state for this worker's rows: the momentum, and a second moment with one scalar per output."""

    momentum: Tensor
    row_squares: Tensor


@optimizers.register("dion3")
class Dion3(SubmatrixOptimizer):
    """Dion3 (NorDion2): Dion2's row selection with NorMuon's row normalization (microsoft/dion nordion2.py).

    This is Dion2 with rows always selected and ``mu`` in place of ``ef_decay``. Each orthogonalized row is divided by
    the square root of a moving average of its mean square, and the result is rescaled to its previous Frobenius norm.

    Paper: arXiv 2608.11612. This class follows the code, and has not been compared with the paper's text.

    Bytes: As ``dion2``. With ``rescale: exact``, the shards also all-reduce two scalars per matrix. For a weight that
    is stored as inputs x outputs, they also all-reduce one scalar per output.

    Deviations: microsoft/dion uses ``rescale: shard``, ``ns_dtype: bfloat16`` and a weight decay of 0.01.

    Checked against: Recorded outputs of microsoft/dion 0a059a4 on one worker and two shards
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        mu: factor applied to the selected momentum rows after each step.
        beta2: decay rate of the per-row second moment.
        rescale: preserve the Frobenius norm of the full matrix (``exact``) or of each ``shard``.
    """

    name: str = "dion3"
    mu: Decay = 0.95
    beta2: Decay = 0.95
    rescale: Literal["shard", "exact"] = "exact"

    @property
    def kept(self) -> float:
        return self.mu

    def takes_rows(self, stack: Stack) -> bool:
        return True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Dion3State:
        return Dion3State(torch.zeros_like(x), init_row_squares(stack, x, self.beta2))

    async def finished(
        self, stack: Stack, orthogonal: Tensor, chosen: Tensor, state: Any, worker: Worker
    ) -> tuple[Tensor, Any]:
        squares = await average_squares(stack, orthogonal, worker)
        normalized, row_squares = normalize_rows(orthogonal, squares, state.row_squares, self.beta2)
        if stack.inputs_first and stack.mesh.shards > 1:
            chosen = squares > 0  # the outputs that any shard updates
        m, n = stack.shape
        before, after = await frobenius_norms(
            [orthogonal, normalized], self.rescale == "exact", StackAxis.over_shards(stack, worker), [min(m, n), m * n]
        )
        direction = normalized * (before / after.clamp(min=EPS))
        return direction, state._replace(row_squares=torch.where(chosen, row_squares, state.row_squares))
