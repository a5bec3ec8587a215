"""AdaDion V3: Dion with adaptive rank and per-direction error feedback (code by the authors of arXiv 2605.16341)."""

from __future__ import annotations

from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.settings import PositiveFloat, PositiveFraction, PositiveInt
from simdist._src.extras.catalog.optimizers.adadion import COLNORM_SETTINGS
from simdist._src.extras.catalog.optimizers.low_rank.mode_persistence import (
    COSINE_EPS,
    ModeHistory,
    compute_clear_fractions,
    match_modes,
)
from simdist._src.training.optimizers.base import Decay, ParameterStates, Rule, Stack, optimizers
from simdist._src.training.optimizers.low_rank.adaptive_rank import (
    AdaptiveRankOptimizer,
    AdaptiveState,
    RankChange,
    reduce_squares,
)
from simdist._src.training.optimizers.low_rank.intermediates import StepIntermediates
from simdist._src.training.optimizers.low_rank.power_iteration import LeftSide, LowRankVariant
from simdist._src.training.optimizers.low_rank.rank_controller import active_columns
from simdist._src.training.optimizers.low_rank.sharded_qr import to_statistic_dtype
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.spectral import AuxiliarySetting, Scale, make_default_auxiliary
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.linalg.orthonormalize import orthonormalize
from simdist._src.worker.program import Worker
from simdist._src.worker.program.state_layout import StateLayout


class AdaDionV3State(NamedTuple):
    """AdaDion V3 state: the fields of :class:`AdaptiveState` followed by those of :class:`ModeHistory`."""

    buffer: Tensor
    basis: Tensor
    step: Tensor
    rank: Tensor
    erank: Tensor
    error: Tensor
    direction: Tensor
    persistence: Tensor
    left: Tensor
    known: Tensor


@optimizers.register("adadion_v3")
class AdaDionV3(AdaptiveRankOptimizer):
    """Dion with adaptive rank and per-mode error feedback (Pro-Place/ansh-orth-dion code, V3).

    Applies to hidden-layer weight matrices. M = G + R is the gradient plus the error-feedback residual, and ``W U^T``
    is its low-rank approximation. A mode is one column of the orthonormal factor U. The residual update is ``R <- M - W
    diag(b) U^T``, where each mode's b grows with its persistence: how similar the gradient along it is from step to
    step (:mod:`simdist._src.extras.catalog.optimizers.low_rank.mode_persistence`). In the first step b equals ``beta``.
    After a matrix changes rank, its persistence update skips one step, as in V3. The rank starts at 64 and changes
    without a rate limit.

    Paper: None; the code is by the authors of arXiv 2605.16341.

    Bytes: As ``adadion_v2``. In addition, two 4-byte scalars per mode (ledger part ``modes``) and two per matrix
    (``limit``) are all-reduced over shards. When replicas exchange factors, G U (``modes``) and the two per-matrix
    scalars are also averaged over replicas, so the limit compares the root mean squares of the replicas' R and G.

    Deviations: Compared with V3's single-GPU code:

    - U has one row per matrix row, as in V3. With sharding it has one per matrix column, because rows are sharded.
    - As in V3, the ``auxiliary`` AdamW also trains matrices with a side smaller than ``rank`` or an aspect ratio above
      16.
    - V3 keeps its rank fixed by default. To reproduce that, set ``rank_min`` and ``rank_max`` to ``rank``.
    - V3's five warmup steps apply to the learning rate, so they belong in ``lr_schedule``.
    - V3 defines a damped partial orthogonalization but never calls it; simdist omits it.

    Checked against: Recorded outputs of Pro-Place/ansh-orth-dion 0fdcb57, with its adaptive rank and without its warmup
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        beta: mean fraction of the low-rank approximation that is removed from the residual.
        persistence_decay: decay rate of the moving average of each mode's persistence.
        sharpness: slope of the sigmoid that maps persistence to the removed fraction.
        align_modes: match modes between steps by direction and sign; V3 matches them by index. That depends on the
            signs of Householder QR, which ``left_factor: auto`` then selects.
        buffer_limit: rescale the residual R so that ``||R||_F <= buffer_limit * ||G||_F``; null disables the limit.
    """

    keeps_gradient: ClassVar[bool] = True

    name: Literal["adadion_v3"] = "adadion_v3"
    scale: Scale = "none"
    left_side: LeftSide = "rows"
    auxiliary: AuxiliarySetting = make_default_auxiliary(betas=(0.9, 0.999))
    rank: PositiveInt | None = 64
    rank_fraction: PositiveFraction | None = None
    rank_min: PositiveInt = 8
    rank_max_fraction: PositiveFraction = 1.0
    rounding: Literal["nearest", "up"] = "up"
    erank_start: Literal["erank", "rank"] = "rank"
    step_up: PositiveInt | None = None
    step_down: PositiveInt | None = None
    growth: Literal["normalized", "orthonormal"] = "orthonormal"
    beta: PositiveFraction = 0.1
    persistence_decay: Decay = 0.95
    sharpness: PositiveFloat = 10.0
    align_modes: bool = False
    buffer_limit: PositiveFloat | None = 5.0

    @property
    def _depends_on_signs(self) -> bool:
        return not self.align_modes or super()._depends_on_signs

    def select_for_shape(self, shape: tuple[int, ...]) -> Rule:
        small = len(shape) == 2 and self.rank is not None and min(shape) < self.rank
        if not small and (len(shape) != 2 or max(shape) <= 16 * min(shape)):
            return self
        return self.auxiliary.model_copy(update={"weight_decay": self.weight_decay})

    def plan(self) -> LowRankVariant:
        return LowRankVariant(COLNORM_SETTINGS, keep=1.0, clear=self.beta)

    def start(self, gaussian: Tensor) -> Tensor:
        return orthonormalize(gaussian)

    def first_state(self, stack: Stack, x: Tensor, worker: Worker) -> AdaDionV3State:
        state: AdaptiveState = super().first_state(stack, x, worker)
        persistence = torch.zeros((*state.rank.shape, state.basis.shape[-1]), dtype=torch.float64, device=x.device)
        left = x.new_zeros((*state.rank.shape, stack.shape[1] if self.align_modes else 0, state.basis.shape[-1]))
        direction = torch.zeros_like(state.basis, dtype=x.dtype)
        return AdaDionV3State(*state, direction, persistence, left, torch.zeros_like(state.rank) > 0)

    def describe_state(self) -> dict[str, StateLayout]:
        return super().describe_state() | {
            "direction": "rows",
            "persistence": "shared",
            "left": "shared",
            "known": "shared",
        }

    def convert_states(self, states: ParameterStates, old: Stack, new: Stack, seed: int) -> ParameterStates:
        converted = {}
        for name, state in super().convert_states(states, old, new, seed).items():
            basis = state["basis"]
            width = basis.shape[-1]
            history = {
                key: pad(state[key], (0, width - state[key].shape[-1])) for key in ("direction", "persistence", "left")
            }
            if old.turned != new.turned:  # a new basis has no history
                history = {
                    "direction": state["direction"].new_zeros(basis.shape),
                    "persistence": state["persistence"].new_zeros(width),
                    "left": state["left"].new_zeros(new.shape[1] if self.align_modes else 0, width),
                    "known": torch.zeros_like(state["known"]),
                }
            converted[name] = state | history
        return converted

    @property
    def averages_exactly(self) -> bool:
        return self.buffer_limit is None and super().averages_exactly

    async def feed_back(self, stack: Stack, worker: Worker, seen: StepIntermediates, state: Any) -> Any:
        active = active_columns(state.rank, seen.w.shape[-1])
        modes = await self._update_modes(stack, worker, seen, state, active)
        if int(state.step) == 0:
            shares = torch.full_like(modes.persistence, self.beta)
        else:
            shares = compute_clear_fractions(modes.persistence, active, self.beta, self.sharpness)
        along = seen.cleared
        buffer = seen.accumulated - (along * shares.unsqueeze(-2).to(along.dtype)) @ seen.u.mT
        if self.buffer_limit is not None:
            buffer = await self._clip_buffer(self.buffer_limit, stack, worker, seen.gradient, buffer)
        return state._replace(buffer=buffer, **modes._asdict())

    async def _update_modes(
        self, stack: Stack, worker: Worker, seen: StepIntermediates, state: Any, active: Tensor
    ) -> ModeHistory:
        """Return the gradient's direction along each column of the left factor, and how stable it is over steps."""
        with time_matmuls_as(self.multiplies_in(seen.gradient)):
            q = seen.gradient @ seen.u
        if self.syncs_replicas(stack.shape, stack.mesh):
            q = await StackAxis.over_replicas(stack, worker).mean(q, "modes")
        before, persistence = state.direction, state.persistence
        if self.align_modes:
            match = match_modes(state.left, seen.u, active & state.known.unsqueeze(-1))
            before, persistence = match.align_columns(before), persistence.gather(-1, match.source)
        sums = torch.stack([(q * before).double().sum(dim=-2), q.double().square().sum(dim=-2)], dim=-2)
        sums = await StackAxis.over_shards(stack, worker).sum(to_statistic_dtype(sums, like=q), "modes", "statistics")
        products, squares = sums.double().unbind(-2)
        lengths = squares.sqrt().clamp(min=COSINE_EPS)
        averaged = self.persistence_decay * persistence + (1.0 - self.persistence_decay) * products / lengths
        persistence = torch.where(state.known.unsqueeze(-1), averaged, persistence)
        left = seen.u if self.align_modes else state.left
        return ModeHistory(q / lengths.unsqueeze(-2).to(q.dtype), persistence, left, state.rank > 0)

    async def _clip_buffer(self, limit: float, stack: Stack, worker: Worker, grad: Tensor, buffer: Tensor) -> Tensor:
        parts = (buffer, grad.expand_as(buffer))
        squares = torch.stack([x.double().square().sum(dim=(-2, -1)) for x in parts], dim=-1)
        squares = await reduce_squares(self, stack, worker, to_statistic_dtype(squares, like=buffer), "limit")
        buffer_norm, grad_norm = squares.double().sqrt().unbind(-1)
        over = (grad_norm > 1e-8) & (buffer_norm > limit * grad_norm)
        factor = torch.where(over, limit * grad_norm / torch.where(over, buffer_norm, 1.0), 1.0)
        return buffer * factor[..., None, None].to(buffer.dtype)

    def followed(self, change: RankChange, state: Any) -> Any:
        return state._replace(
            direction=change.apply(state.direction),
            persistence=change.apply(state.persistence.unsqueeze(-2)).squeeze(-2),
            left=change.apply(state.left),
            known=state.known & (change.before == change.after),
        )
