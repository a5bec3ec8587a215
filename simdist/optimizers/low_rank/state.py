"""The state that the low-rank optimizers share."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor


class LowRankState(NamedTuple):
    """State of a low-rank optimizer.

    A subclass that needs more state defines a NamedTuple with these three fields plus its own.
    :class:`LowRankOptimizer` updates only these three, using ``_replace``.

    Attributes:
        buffer: error-feedback residual R, this worker's rows, ``[matrices, rows, cols]``.
        basis: warm-start basis V, this worker's rows, ``[matrices, rows, rank]``.
        step: number of steps taken (a float64 scalar).
    """

    buffer: Tensor
    basis: Tensor
    step: Tensor
