"""What a step of a low-rank rule computed, for those who measure it or build on it."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class Seen(NamedTuple):
    """What a step computed, for the hooks :meth:`LowRank.feed_back` and :meth:`LowRank.adapt`; this worker's rows.

    Attributes:
        gathered: M = G + buffer of before the step, ``[..., c, rows, n]``. With compressed replicas each has its own.
        u: U, whole on every worker, ``[..., c, n, r]``.
        w: W = M U, averaged over compressed replicas, ``[..., c, rows, r]``.
        vbar: the right factor of the update, like ``w``; zero columns where there is nothing to go by.
        captured: W U^T, ``[..., c, rows, n]``.
        squares: squared column norms of W summed over shards, ``[..., c, 1, r]``, where the right factor has them
            anyway, hence equal on all workers; None where they would have to be asked for.
        grad: G, like ``gathered``, for rules with :attr:`LowRank.keeps_gradient` and in steps that are measured.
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
        """``grad``, where it was kept."""
        assert self.grad is not None, "set keeps_gradient"
        return self.grad
