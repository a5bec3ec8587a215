"""NorMuon (Li et al., arXiv 2510.05491): Muon with each row divided by its running root mean square.

Let O (m x n) be the orthogonalized momentum and s the mean of its squares over the columns. Then ``v <- b2 v + (1-b2)
s`` and ``Ohat = O / (sqrt(v) + 1e-8)``, without bias correction. Ohat is rescaled to a target Frobenius norm:

- ``variant="code"`` (the authors' zichongli5/NorMuon, and microsoft/dion): the norm of O, so that Muon's scales apply;
- ``variant="paper"``: ``sqrt(min(m, n))``, the norm of an exactly orthogonal O. With ``scale="rms"`` this gives the
  paper's ``X <- X - .2 lr sqrt(mn) / ||Ohat||_F Ohat``.

v is per row, so only the norms add to Muon's communication. ``rescale="exact"`` all-reduces two scalars per matrix (one
in the paper variant) over F shards, at ``2 (F-1)/F`` elements each. ``rescale="shard"`` uses the norms of each shard,
as microsoft/dion does; it sends nothing, but its result depends on the number of shards.
"""

from __future__ import annotations

import math
from typing import Any, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.extras.catalog.optimizers.row_norms import (
    EPS,
    average_squares,
    frobenius_norms,
    init_row_squares,
    normalize_rows,
)
from simdist._src.training.optimizers.base import Decay, Stack, optimizers
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.training.optimizers.muon import MuonBase
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.spectral import update_scale
from simdist._src.training.optimizers.tensor_slices import TensorForm
from simdist._src.worker.program import Worker


class NorMuonState(NamedTuple):
    """NorMuon state for this worker's rows: the momentum, and a second moment with one scalar per output."""

    momentum: Tensor
    row_squares: Tensor


@optimizers.register("normuon")
class NorMuon(MuonBase):
    """NorMuon: Muon with each row divided by its running root mean square (arXiv 2510.05491).

    The step is Muon's, with the orthogonalized m x n momentum normalized by rows and rescaled to a target norm. The
    defaults match the authors' code (zichongli5/NorMuon), which follows Jordan's Muon. To reproduce microsoft/dion's
    NorMuon, set ``convention="sum", nesterov=False, coefficients="polar_express", scale="spectral", rescale="shard"``.

    Bytes: As ``muon``. With ``rescale: exact``, the shards also all-reduce two scalars per matrix, or one in the
    ``paper`` variant. For a weight that is stored as inputs x outputs, they also all-reduce one scalar per output.

    Deviations: Adds 1e-8 to the row norms instead of the authors' 1e-10.

    Checked against: Recorded outputs of zichongli5/NorMuon d45c9a4 and microsoft/dion 0a059a4
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        beta2: decay rate of the per-row second moment.
        variant: target Frobenius norm of the update: its norm before row normalization (the authors' ``code``) or
            ``sqrt(min(m, n))`` (the ``paper``).
        rescale: use the norm of the full matrix (``exact``) or of each ``shard``, which needs no communication.
    """

    name: str = "normuon"
    beta2: Decay = 0.95
    variant: Literal["code", "paper"] = "code"
    rescale: Literal["shard", "exact"] = "exact"

    @model_validator(mode="after")
    def _paper_is_exact(self) -> NorMuon:
        if self.variant == "paper" and self.rescale == "shard":
            raise ValueError(
                "got rescale=shard with variant=paper, which needs the norm of the full matrix; expected "
                "rescale=exact or variant=code"
            )
        return self

    @property
    def tensor_form(self) -> TensorForm | None:
        return "owners"

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> NorMuonState:
        return NorMuonState(torch.zeros_like(x), init_row_squares(stack, x, self.beta2))

    def describe_moments(self) -> dict[str, MomentOrder]:
        return {**super().describe_moments(), "row_squares": 2}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, NorMuonState]:
        momentum, direction = self.accumulate(state.momentum, grad)
        o = await self.whole_update(stack, direction, worker)
        squares = await average_squares(stack, o, worker)
        normalized, row_squares = normalize_rows(o, squares, state.row_squares, self.beta2)

        m, n = stack.shape
        step = lr * update_scale(self.scale, *stack.fans, min(m, n)) * await self._factor(stack, o, normalized, worker)
        return self.decayed(stack, x, lr) - step * normalized, NorMuonState(momentum, row_squares)

    async def _factor(self, stack: Stack, o: Tensor, normalized: Tensor, worker: Worker) -> Tensor:
        """Return the factor ``[..., matrices, 1, 1]`` that rescales the row-normalized update to its target norm."""
        m, n = stack.shape
        shards = StackAxis.over_shards(stack, worker)
        if self.variant == "paper":
            (norm,) = await frobenius_norms([normalized], exact=True, shards=shards, expected=[m * n])
            return math.sqrt(min(stack.shape)) / norm.clamp(min=EPS)
        norm, target = await frobenius_norms([normalized, o], self.rescale == "exact", shards, [m * n, min(m, n)])
        return target / norm.clamp(min=EPS)
