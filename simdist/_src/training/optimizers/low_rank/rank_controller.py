"""The rank controller of the AdaDion family, as pure functions.

The controller reads the r column norms s of the unnormalized right factor, which estimate the momentum's top singular
values, and returns the rank for the next step (a is ``erank_decay``, r_cap the maximum rank):

    p = s / sum s,  erank = exp(-sum p log p)          between 1 and r
    ema <- a ema + (1 - a) erank
    target = round(gamma ema), clamped to [rank_min, r_cap], rounded to a multiple, clamped again
    rank <- target, rising by at most step_up and falling by at most step_down

Sources: ansschh/adadion-cifar ``benchmark/adadion_v2/adadion_v2.py`` (V2), ansschh/structdion ``ada_dion/adadion.py``
(V1, quality control), Pro-Place/ansh-orth-dion ``benchmark/adadion_v3/adadion_v3.py`` (V3).
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import (
    Fraction,
    NonNegativeFloat,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    Settings,
)
from simdist._src.training.optimizers.base import Decay


class RankState(NamedTuple):
    """Rank controller state, identical on all workers. Each field has one value per matrix.

    Attributes:
        rank: current rank, int64; 0 for dummy (padding) matrices.
        erank: moving average of the effective rank, float64.
        error: moving average of the relative approximation error, float64; zero without quality control.
    """

    rank: Tensor
    erank: Tensor
    error: Tensor


class RankController(Settings):
    """Settings of the adaptive rank controller; the defaults match AdaDion V2.

    Attributes:
        gamma: target rank as a multiple of the smoothed effective rank.
        erank_decay: decay rate of the moving average of the effective rank.
        erank_start: initial value of that average: the first effective rank (V1, V2) or the initial rank (V3).
        rounding: rounding of the target rank and of its multiple: ``nearest``, with ties to even (V1, V2), or ``up``
            (V3).
        rank_min: minimum rank, clamped to the maximum rank.
        rank_max: maximum rank (V1 uses 256), or None for no absolute limit.
        rank_max_fraction: maximum rank as a fraction of the shorter side, rounded up. The smaller of this and
            ``rank_max`` applies.
        rank_multiple: round target ranks to a multiple of this, except at the minimum and maximum rank.
        step_up: maximum rank increase per step; None means no limit.
        step_down: maximum rank decrease per step; None means no limit.
        adapt_every: number of steps between rank changes. The moving average is still updated at every step.
        quality_control: also adjust the rank by the relative Frobenius error e of the low-rank approximation, as in V1.
            If e exceeds ``max(error_target, (1 + error_margin) mean)``, the target is at least ``rank + step_up``. If e
            is below ``min(error_target / 2, (1 - error_margin) mean)``, the target is at most ``rank - step_down``. The
            mean is a moving average that includes e.
        error_target: absolute error threshold for ``quality_control``.
        error_margin: relative margin around the mean error for ``quality_control``.
        error_decay: decay rate of the moving average of the error.
    """

    gamma: PositiveFloat = 1.5
    erank_decay: Decay = 0.9
    erank_start: Literal["erank", "rank"] = "erank"
    rounding: Literal["nearest", "up"] = "nearest"
    rank_min: PositiveInt = 16
    rank_max: PositiveInt | None = None
    rank_max_fraction: PositiveFraction = 0.7
    rank_multiple: PositiveInt = 8
    step_up: PositiveInt | None = 16
    step_down: PositiveInt | None = 8
    adapt_every: PositiveInt = 1
    quality_control: bool = False
    error_target: NonNegativeFloat = 0.08
    error_margin: Fraction = 0.15
    error_decay: Decay = 0.95

    @model_validator(mode="after")
    def _steps_for_quality(self) -> RankController:
        if self.quality_control and (self.step_up is None or self.step_down is None):
            raise ValueError(
                f"got quality_control with step_up {self.step_up} and step_down {self.step_down}; expected numbers "
                "for both, because quality control changes the rank by these amounts: set step_up=16 and step_down=8"
            )
        return self

    def rank_cap(self, shape: tuple[int, ...]) -> int:
        """Return the maximum rank for a matrix of this unsharded shape.

        >>> RankController().rank_cap((30, 25)), RankController(rank_max=16).rank_cap((30, 25))
        (18, 16)
        """
        cap = math.ceil(self.rank_max_fraction * min(shape))
        return cap if self.rank_max is None else min(cap, self.rank_max)

    def observed(
        self, ranks: RankState, step: int, cap: int, lengths: Tensor, error: Tensor | None = None
    ) -> RankState:
        """Update the controller with one step's column norms and return its state, including the next ranks.

        Args:
            ranks: state before the step. Before the first step, ``erank`` equals the rank.
            step: number of the step just taken, starting at 1.
            cap: maximum rank.
            lengths: column norms of the unnormalized right factor, ``[..., matrices, columns]``; those beyond a
                matrix's current rank are ignored.
            error: relative approximation errors, ``[..., matrices]``; needed only for quality control.
        """
        first = step == 1
        erank = effective_rank(lengths, ranks.rank)
        if not (first and self.erank_start == "erank"):
            erank = self.erank_decay * ranks.erank + (1.0 - self.erank_decay) * erank
        mean_error = ranks.error
        if error is not None:
            # Ignore errors whose squares overflowed the wire dtype.
            error = torch.where(error.isfinite(), error, ranks.error)
            mean_error = error if first else self.error_decay * ranks.error + (1.0 - self.error_decay) * error
        after = RankState(ranks.rank, erank, mean_error)
        if step % self.adapt_every:
            return after
        target = self._round(self.gamma * erank)
        if error is not None:
            target = self._apply_quality_control(target, ranks.rank.double(), error, mean_error)
        return after._replace(rank=self._limit_change(self._snap_to_multiple(target, cap), ranks.rank, cap))

    def _round(self, x: Tensor) -> Tensor:
        # The tolerance absorbs floating-point error, so that 8.000000000000002 rounds up to 8, not 9.
        return x.round() if self.rounding == "nearest" else (x - 1e-9 * x.abs()).ceil()

    def _apply_quality_control(self, target: Tensor, rank: Tensor, error: Tensor, mean: Tensor) -> Tensor:
        assert self.step_up is not None
        assert self.step_down is not None
        poor = error > (mean * (1.0 + self.error_margin)).clamp(min=self.error_target)
        good = error < (mean * (1.0 - self.error_margin)).clamp(max=self.error_target / 2)
        target = torch.where(poor, torch.maximum(target, rank + self.step_up), target)
        return torch.where(good, torch.minimum(target, rank - self.step_down), target)

    def _snap_to_multiple(self, target: Tensor, cap: int) -> Tensor:
        """Clamp to the rank limits, round to a positive multiple of ``rank_multiple``, and clamp again."""
        min_rank = min(self.rank_min, cap)
        multiples = target.clamp(min_rank, cap) / self.rank_multiple
        return (self._round(multiples).clamp(min=1) * self.rank_multiple).clamp(min_rank, cap)

    def _limit_change(self, target: Tensor, rank: Tensor, cap: int) -> Tensor:
        """Limit the rank change to ``step_up`` and ``step_down``. Dummy (padding) matrices stay at rank 0."""
        after = target.to(rank.dtype)
        if self.step_up is not None:
            after = torch.minimum(after, rank + self.step_up)
        if self.step_down is not None:
            after = torch.maximum(after, rank - self.step_down)
        after = after.clamp(min(self.rank_min, cap), cap)
        return torch.where(rank > 0, after, rank)


def active_columns(rank: Tensor, width: int) -> Tensor:
    """Return a mask ``[..., matrices, width]`` that is True for the columns within each matrix's rank.

    >>> active_columns(torch.tensor([2, 0]), 3).tolist()
    [[True, True, False], [False, False, False]]
    """
    return torch.arange(width, device=rank.device) < rank.unsqueeze(-1)


def effective_rank(lengths: Tensor, rank: Tensor) -> Tensor:
    """Return each matrix's effective rank in float64: exp(entropy) of its column norms, normalized to sum to 1.

    Columns beyond the matrix's current rank are ignored. As in AdaDion, 1e-12 is added to each norm, so all-zero input
    gives the current rank. So does non-finite input. A matrix of rank 0 has effective rank 0.

    >>> effective_rank(torch.tensor([[3.0, 3.0, 0.0], [1.0, 9.0, 9.0]]), torch.tensor([3, 1])).round().tolist()
    [2.0, 1.0]
    """
    active = active_columns(rank, lengths.shape[-1])
    s = torch.where(active, lengths.double() + 1e-12, 0.0)
    p = s / s.sum(dim=-1, keepdim=True)
    erank = torch.special.entr(p).sum(dim=-1).exp()
    return torch.where(erank.isfinite(), erank, rank.double())
