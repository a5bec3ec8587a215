"""Dion2 (arXiv 2512.16928; microsoft/dion ``dion2.py``). The step is implemented in ``submatrix.py``."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.catalog.optimizers.dion2_base import SubmatrixOptimizer
from simdist._src.training.optimizers.base import Decay, Stack, optimizers
from simdist._src.worker.program import Worker


class Dion2State(NamedTuple):
    """Dion2 state: this worker's rows of the momentum, a gradient sum in which only selected rows or columns decay."""

    momentum: Tensor


@optimizers.register("dion2")
class Dion2(SubmatrixOptimizer):
    """Dion2: Muon-style orthogonalization of only the largest momentum rows or columns (arXiv 2512.16928).

    For weights X, momentum M and gradient G: ``M <- M + G``; I is the ``fraction`` of M's slices (rows or columns) with
    the largest L1 norms; ``X[I] <- X[I] - lr scale orth(M[I])``; ``M[I] <- ef_decay M[I]``.

    ``select_dim="rows"`` with ``scope="global"`` gives the same result on every mesh. With ``fraction=1`` this is Muon
    with ``nesterov=False``, ``convention="sum"`` and mu = ``ef_decay``.

    Bytes: As ``muon``, for the selected slices only. With ``scope: global`` on a sharded mesh, whole matrices are sent.

    Deviations: The defaults match the class in microsoft/dion, except for its weight decay of 0.01 and its
    ``ns_dtype="bfloat16"``. Training configs in that repository also include a fraction of 0.5.

    Checked against: Recorded outputs of microsoft/dion 0a059a4 on one worker and two shards
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        ef_decay: factor applied to the selected momentum slices after each step.
        select_dim: ``rows`` always selects rows; ``auto`` selects rows if matrices are sharded, and otherwise selects
            along the shorter side.
    """

    name: str = "dion2"
    ef_decay: Decay = 0.95
    select_dim: Literal["auto", "rows"] = "auto"

    @property
    def kept(self) -> float:
        return self.ef_decay

    def takes_rows(self, stack: Stack) -> bool:
        m, n = stack.fans
        return self.select_dim == "rows" or stack.mesh.shards > 1 or m <= n

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Dion2State:
        return Dion2State(torch.zeros_like(x))

    async def finished(
        self, stack: Stack, orthogonal: Tensor, chosen: Tensor, state: Any, worker: Worker
    ) -> tuple[Tensor, Any]:
        return orthogonal, state
