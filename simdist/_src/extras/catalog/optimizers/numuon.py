"""NuMuon (Dolatabadi et al., arXiv 2603.03597): updates along the top singular pairs of the momentum.

For m x n weights X, momentum M and gradient G: ``M <- mu M + (1-mu) G``; ``D = U_k V_k^T``, the sum of M's top k
singular pairs; ``X <- (1 - lr wd) X - lr scale D``. D solves the linear minimization problem over ``{||D||_op <= 1,
||D||_* <= k}``, with k = ``ceil(rho(t) min(m, n))`` for the scheduled rank fraction rho(t). With k = min(m, n) this is
Muon with exact polar factors. With a fixed k it is the ideal update that Orth-Dion approximates.

Communication is the same as Muon's (:mod:`simdist._src.training.optimizers.matrix_gather`). The warm-start Krylov basis
stays with the worker that processes the matrix and is never sent.

Not confirmed against the paper, and therefore configurable: the update scale, the placement of weight decay, the values
of rho(t), and the Krylov block size, iteration count and warm start. The paper's formula has no Nesterov momentum. A
public "NuMuon" that soft-thresholds the weights after a Muon step is a different method.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import NonNegativeInt, Settings
from simdist._src.extras.catalog.optimizers.low_rank.rank_schedule import RankSchedule, rank_from_fraction
from simdist._src.training.optimizers.base import Decay, Stack, optimizers
from simdist._src.training.optimizers.matrix_gather import (
    Form,
    FullMatrixMixin,
    assemble_matrices,
    connect_owners,
    scatter_results,
    select_owned,
)
from simdist._src.training.optimizers.spectral import Scale, SpectralOptimizer, update_scale
from simdist._src.worker.linalg.orthonormalize import is_nonzero_matrix
from simdist._src.worker.linalg.truncated_svd import krylov_leading_pairs, leading_pairs
from simdist._src.worker.linalg.zero_padding import skip_placeholder
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import normal
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern


class KrylovSettings(Settings):
    """Settings for the randomized block Krylov method, which approximates the truncated SVD.

    See :func:`simdist._src.worker.linalg.truncated_svd.krylov_leading_pairs`.

    Attributes:
        iterations: number of Krylov blocks after the first.
        oversampling: extra columns per block beyond the rank k; the total is capped at the matrix's shorter side.
        warm_start: start from the previous step's right singular vectors instead of a new Gaussian block.
    """

    iterations: NonNegativeInt = 2
    oversampling: NonNegativeInt = 8
    warm_start: bool = False


class NuMuonState(NamedTuple):
    """NuMuon state.

    Attributes:
        momentum: this worker's rows, ``[matrices, rows, cols]``.
        step: number of steps taken (a scalar tensor).
        basis: Krylov starting block for the matrices that this worker processes, ``[local matrices, longer side, block
            width]``. It has no columns without a warm start.
    """

    momentum: Tensor
    step: Tensor
    basis: Tensor


@optimizers.register("numuon")
class NuMuon(FullMatrixMixin, SpectralOptimizer):
    """NuMuon: updates hidden matrices along the top k singular pairs of the momentum (arXiv 2603.03597).

    Bytes: As ``muon``.

    Deviations: The paper's rank schedule and scale are unconfirmed. simdist defaults to a rank fraction of 0.25 and an
    exact SVD; the public code to full rank, ``scale: spectral_clipped`` and ``krylov``.

    Checked against: Recorded outputs of the third-party dimativator/SpectralWD 601ed3c
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        mu: momentum factor.
        nesterov: use Nesterov momentum: orthogonalize ``(1-mu) gradient + mu momentum`` instead of the momentum.
        rank_schedule: schedule for the rank k, as a fraction of the matrix's shorter side.
        krylov: settings for randomized block Krylov; None uses the exact SVD.
        scale: shape-dependent factor on the learning rate, as for ``muon``; ``rank_comp`` uses the current k.
        form: which workers run a matrix's SVD: one ``owner``, or all after a ``gather`` (see
            :mod:`simdist._src.training.optimizers.matrix_gather`). ``auto`` is ``owner`` with shards, and otherwise
            ``gather``.
    """

    name: str = "numuon"
    mu: Decay = 0.95
    nesterov: bool = False
    rank_schedule: RankSchedule = RankSchedule(start=0.25)
    krylov: KrylovSettings | None = None
    scale: Scale = "spectral"
    form: Form = "auto"

    @model_validator(mode="after")
    def _warm_start_cannot_grow(self) -> NuMuon:
        if self.krylov is not None and self.krylov.warm_start and self.rank_schedule.is_ever_increasing:
            raise ValueError(
                f"got krylov.warm_start with an increasing rank ({self.rank_schedule}); expected a constant or "
                "decreasing rank, because a warm-started block cannot grow. Set warm_start=false"
            )
        return self

    @property
    def step_pattern(self) -> StepPattern:
        ranks = self.rank_schedule
        return StepPattern(startup=max([ranks.steps or 0, *(first for first, _ in ranks.pieces)]))

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> NuMuonState:
        warm = self.krylov is not None and self.krylov.warm_start
        basis = self._gaussian(stack, x, worker, step=0) if warm else select_owned(self.form, x[..., :0], worker)
        if self.form == "owner":
            basis = connect_owners(stack, stack.count, worker).add_idle_ranks(basis)
        return NuMuonState(torch.zeros_like(x), torch.zeros((), dtype=torch.int64), basis)

    def describe_state(self) -> dict[str, StateLayout]:
        return {"basis": "owned" if self.form == "owner" else "shared"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, NuMuonState]:
        m, n = stack.shape
        new = (1 - self.mu) * grad
        momentum = self.mu * state.momentum + new
        direction = new + self.mu * momentum if self.nesterov else momentum
        k = rank_from_fraction(self.rank_schedule.at(int(state.step)), m, n)

        whole = await assemble_matrices(self.form, direction, worker, rows=m, stack=stack)
        owners = connect_owners(stack, stack.count, worker)
        if self.form == "owner":
            state = state._replace(basis=owners.drop_idle_ranks(state.basis))
        pairs, basis = await self._leading_pairs(stack, whole, k, state, worker)
        if self.form == "owner":
            basis = owners.add_idle_ranks(basis)
        update = await scatter_results(self.form, pairs, worker, rows=stack.rows, stack=stack)
        step = lr * update_scale(self.scale, *stack.fans, k)
        return self.decayed(stack, x, lr) - step * update, NuMuonState(momentum, state.step + 1, basis)

    async def _leading_pairs(
        self, stack: Stack, whole: Tensor, k: int, state: NuMuonState, worker: Worker
    ) -> tuple[Tensor, Tensor]:
        """Return the update for the matrices that this worker processes, and the next step's Krylov basis."""
        if self.krylov is None:
            return skip_placeholder(lambda x: leading_pairs(x, k), whole), state.basis
        width, iterations = self._width(k, stack), self.krylov.iterations
        if not self.krylov.warm_start:
            start = self._gaussian(stack, whole, worker, int(state.step))
            return krylov_leading_pairs(whole, k, start, iterations).pairs, state.basis
        result = krylov_leading_pairs(whole, k, state.basis[..., :width], iterations)
        # An all-zero matrix has no singular directions, so keep its previous basis.
        basis = torch.where(is_nonzero_matrix(whole), result.basis[..., :width], state.basis[..., :width])
        return result.pairs, basis

    def _width(self, k: int, stack: Stack) -> int:
        assert self.krylov is not None
        return min(k + self.krylov.oversampling, *stack.shape)

    def _gaussian(self, stack: Stack, like: Tensor, worker: Worker, step: int) -> Tensor:
        """Return a new Gaussian Krylov starting block for each matrix that this worker processes, equal on any mesh."""
        m, n = stack.shape
        width = self._width(rank_from_fraction(self.rank_schedule.at(step), m, n), stack)
        whole = stack.per_matrix(
            like, worker, lambda name: normal((max(m, n), width), worker.seed, f"krylov/{name}", step=step)
        )
        return select_owned(self.form, whole, worker)
