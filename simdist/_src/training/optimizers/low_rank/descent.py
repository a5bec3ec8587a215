"""Steps 6 to 8 of :mod:`~simdist._src.training.optimizers.low_rank.power_iteration`, which apply the two factors.

A run calls them at once, and ``simdist.optim`` after the backward pass, which hides the collectives of steps 2 to 5.
Overwriting the weights and the residual gives the same bits as returning new ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from simdist._src.training.optimizers.base import Rule, Stack
from simdist._src.training.optimizers.low_rank.right_factor import FactorResult
from simdist._src.training.optimizers.low_rank.variant import LowRankVariant
from simdist._src.worker.linalg.fused_products import add_product


class Descent(NamedTuple):
    """A step that has approximated the momentum as ``W U^T``, and has yet to update the weights and the state.

    Attributes:
        stack: the matrices as the power iteration sees them, which may be transposed.
        scale: multiplier of the learning rate: a float, or one per matrix.
        accumulated: the momentum M, ``[..., matrices, rows, cols]``. :meth:`finish` overwrites it.
        u: the orthonormal factor U, ``[..., matrices, cols, rank]``.
        cleared: the factor whose product with ``U^T`` is subtracted from the residual; shaped like W.
        factor: holds the normalized W as ``factor.update``; the weights move along ``factor.update @ u^T``.
    """

    rule: Rule
    variant: LowRankVariant
    stack: Stack
    scale: float | Tensor
    accumulated: Tensor
    u: Tensor
    cleared: Tensor
    factor: FactorResult

    def move(self, x: Tensor, lr: float, entries: slice = slice(None), out: Tensor | None = None) -> Tensor:
        """Step 6: return the new weights for ``x``, these ``entries`` of the stack in their stored orientation."""
        update, alpha = self.factor.update, -lr
        if isinstance(self.scale, Tensor):
            update = update * self.scale.to(update.dtype)
        else:
            alpha *= self.scale
        left, right = (self.u, update) if self.stack.turned else (update, self.u)
        decayed = self.rule.decayed(self.stack, x, lr)
        return add_product(decayed, left[..., entries, :, :], right[..., entries, :, :].mT, 1.0, alpha, out)

    def apply(self, shards: Sequence[Tensor], state: Any, lr: float) -> None:
        for index, shard in enumerate(shards):
            x = shard if shard.ndim == 3 else shard[None]
            self.move(x, lr, slice(index * len(x), (index + 1) * len(x)), out=x)

    def finish(self, state: Any) -> Any:
        """Steps 7 and 8: return the new state."""
        momentum = self.accumulated
        residual = add_product(momentum, self.cleared, self.u.mT, self.variant.keep, -self.variant.clear, out=momentum)
        basis = self.factor.basis.to(state.basis.dtype)
        return state._replace(buffer=residual.to(state.buffer.dtype), basis=basis, step=state.step + 1)
