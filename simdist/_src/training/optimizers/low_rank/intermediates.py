"""Intermediate tensors of a low-rank optimizer step, for hooks and diagnostics."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class StepIntermediates(NamedTuple):
    """Intermediate tensors of one low-rank optimizer step, passed to the hooks ``feed_back`` and ``adapt``.

    Attributes:
        gathered: M, the gradient plus the previous error-feedback residual, ``[..., matrices, rows, cols]``. It differs
            between replicas that exchange factors.
        u: orthonormal left factor U, replicated on every worker, ``[..., matrices, cols, rank]``.
        w: W = M U, ``[..., matrices, rows, rank]``; averaged over replicas if they exchange factors.
        vbar: right factor of the update (W after normalization or orthonormalization), shaped like ``w``; dropped
            columns are zero.
        squares: squared column norms of the full W, ``[..., matrices, 1, rank]``, identical on all workers. None if the
            right factor did not compute them.
        grad: the gradient, shaped like ``gathered``. None unless :attr:`LowRankOptimizer.keeps_gradient` is set or the
            step records diagnostics.
        cleared: the W in ``captured``, which is this replica's own with ``cleared: own`` or a ``factor_codec``.
    """

    gathered: Tensor
    u: Tensor
    w: Tensor
    vbar: Tensor
    squares: Tensor | None
    grad: Tensor | None
    cleared: Tensor

    @property
    def accumulated(self) -> Tensor:
        """M, the field ``gathered``, which keeps its released name."""
        return self.gathered

    @property
    def captured(self) -> Tensor:
        """The low-rank approximation of M, ``[..., matrices, rows, cols]``. Each access computes this product."""
        return self.cleared @ self.u.mT

    @property
    def gradient(self) -> Tensor:
        """The gradient ``grad``; available only if the optimizer sets ``keeps_gradient`` or records diagnostics."""
        assert self.grad is not None, "set keeps_gradient"
        return self.grad
