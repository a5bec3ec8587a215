"""Mixed precision, following FSDP2's ``MixedPrecisionPolicy``.

Parameters and optimizer state stay in the run's dtype. Gathered parameters are cast to ``compute`` for forward and
backward. Gradients are cast to ``reduce`` before they are summed over micro-batches and workers, and back to the run's
dtype for the optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor


@dataclass(frozen=True)
class Precision:
    """A mixed-precision policy. A field that is None disables the corresponding cast.

    Attributes:
        compute: The dtype of gathered parameters, inputs and gradients (FSDP2's ``param_dtype``).
        reduce: The dtype in which gradients are summed (FSDP2's ``reduce_dtype``).
        _float8: Whether matmuls are timed in float8, which changes no values.
        loss_scale: The initial loss scale (see :mod:`simdist._src.training.parallelism.loss_scaling`), or None for no
            scaling.
        growth_interval: The number of steps without an overflow after which that scale doubles.
    """

    compute: torch.dtype | None = None
    reduce: torch.dtype | None = None
    _float8: bool = False
    loss_scale: float | None = None
    growth_interval: int = 2000

    @property
    def float8(self) -> bool:
        """Whether the simulated time assumes float8 matmuls. The computed values are unaffected."""
        return self._float8

    def widen_scaled_sums(self) -> Precision:
        """Return a policy under which no gradient stays scaled: one that sums in float32 in place of float16."""
        is_scaled = self.loss_scale is not None and self.reduce == torch.float16
        return replace(self, reduce=torch.float32) if is_scaled else self

    def computing(self, x: Tensor) -> Tensor:
        """Cast a floating-point tensor to the compute dtype. Other tensors are returned unchanged."""
        return x if self.compute is None or not x.is_floating_point() else x.to(self.compute)
