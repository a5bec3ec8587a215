"""Intermediate tensors of a low-rank optimizer step, for hooks and diagnostics."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class StepIntermediates(NamedTuple):
    """Intermediate tensors of one step, passed to the hooks ``feed_back`` and ``adapt``.

    Attributes:
        gathered: M = G + previous residual, ``[..., c, rows, n]``. It differs between replicas that exchange factors.
        u: left factor U, replicated on every worker, ``[..., c, n, r]``.
        w: W = M U, ``[..., c, rows, r]``; averaged over replicas if they exchange factors.
        vbar: right factor of the update, shaped like ``w``; dropped columns are zero.
        captured: W U^T, the low-rank approximation of M, ``[..., c, rows, n]``.
        squares: squared column norms of the full W, ``[..., c, 1, r]``, identical on all workers. None if the right
            factor did not compute them.
        grad: G, shaped like ``gathered``. None unless :attr:`LowRankOptimizer.keeps_gradient` is set or the step
            records diagnostics.
    """

    gathered: Tensor
    u: Tensor
    w: Tensor
    vbar: Tensor
    captured: Tensor
    squares: Tensor | None
    grad: Tensor | None

    @property
    def gradient(self) -> Tensor:
        """The gradient ``grad``, which must have been kept."""
        assert self.grad is not None, "set keeps_gradient"
        return self.grad
