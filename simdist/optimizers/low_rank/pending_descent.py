"""Steps 6 to 8 of :mod:`~simdist.optimizers.low_rank.power_iteration`, without a temporary of a matrix's size."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.optimizers.base import Rule, Stack
from simdist.optimizers.low_rank.right_factor import FactorResult
from simdist.optimizers.low_rank.variant import LowRankVariant


class PendingDescent(NamedTuple):
    """The factors of a step, in the orientation of ``stack``.

    Attributes:
        scale: the factor on the learning rate.
        accumulated: M, ``[matrices, rows, n]``, which becomes the new residual.
        u: U, ``[matrices, n, r]``.
        cleared: the W whose product with U leaves the residual, ``[matrices, rows, r]``.
        recompute: returns ``factor`` without guessing any branch; None if none was guessed.
    """

    rule: Rule
    variant: LowRankVariant
    scale: float
    stack: Stack
    accumulated: Tensor
    u: Tensor
    cleared: Tensor
    factor: FactorResult
    recompute: Callable[[], Awaitable[FactorResult]] | None

    async def correct(self) -> PendingDescent:
        return self if self.recompute is None else self._replace(factor=await self.recompute(), recompute=None)

    def apply(self, entries: slice, x: Tensor, state: Any, lr: float) -> None:
        left = self.u[entries] if self.stack.turned else self.factor.update[entries]
        right = self.factor.update[entries] if self.stack.turned else self.u[entries]
        torch.baddbmm(self.rule.decayed(self.stack, x, lr), left, right.mT, alpha=-lr * self.scale, out=x)

    def finish(self, state: Any) -> Any:
        variant = self.variant
        residual = self.accumulated.baddbmm_(self.cleared, self.u.mT, beta=variant.keep, alpha=-variant.clear)
        basis = self.factor.basis.to(state.basis.dtype)
        return state._replace(buffer=residual.to(state.buffer.dtype), basis=basis, step=state.step + 1)
