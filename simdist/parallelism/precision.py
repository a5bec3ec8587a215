"""Mixed precision, following FSDP2's ``MixedPrecisionPolicy``.

Parameters and optimizer state stay in the run's dtype. Gathered parameters are cast to ``compute`` for forward and
backward. Gradients are cast to ``reduce`` before they are summed over micro-batches and workers, and back to the run's
dtype for the optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class Precision:
    """A mixed-precision policy. A field that is None disables the corresponding cast.

    Attributes:
        compute: The dtype of gathered parameters, inputs and gradients (FSDP2's ``param_dtype``).
        reduce: The dtype in which gradients are summed (FSDP2's ``reduce_dtype``).
        _float8: Whether matmuls are timed in float8, which changes no values.
    """

    compute: torch.dtype | None = None
    reduce: torch.dtype | None = None
    _float8: bool = False

    @property
    def float8(self) -> bool:
        """Whether the simulated time assumes float8 matmuls. The computed values are unaffected."""
        return self._float8

    def computing(self, x: Tensor) -> Tensor:
        """Cast a floating-point tensor to the compute dtype. Other tensors are returned unchanged."""
        return x if self.compute is None or not x.is_floating_point() else x.to(self.compute)
