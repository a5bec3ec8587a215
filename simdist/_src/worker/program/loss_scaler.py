"""The scaling of one step's backward passes, which keeps small gradients from underflowing in float16."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from simdist._src.base.errors import Diverged

#: Below this scale, even a gradient of 1 underflows in float16, so an overflow has another cause.
MIN_SCALE = 2.0**-24


@dataclass(eq=False)
class LossScaler:
    """Multiplies losses by ``scale``, divides their gradients by it, and notes whether any of these has overflowed.

    A gradient is unscaled as soon as it is computed, and its non-finite elements become zero. Codecs, compressors and
    optimizers therefore see neither the scale nor an overflow. Only gradients that are summed in float16 stay scaled
    until :meth:`finish`, because they would underflow there too.

    Attributes:
        dtype: The dtype in which gradients are summed over micro-batches and workers.
        predivisor: What gradients are divided by before they are summed in float16.
    """

    scale: float
    dtype: torch.dtype
    predivisor: float = 1.0
    #: A tensor, so that the device is synchronized only once per step.
    _is_finite: Tensor | bool = True

    @property
    def has_overflowed(self) -> bool:
        """Whether any gradient so far had a non-finite element."""
        return not self._is_finite

    def apply(self, x: Tensor) -> Tensor:
        """Return a loss, or the gradient with which a backward pass starts, scaled and in at least float32."""
        return x.to(torch.promote_types(x.dtype, torch.float32)) * self.scale

    def unscale(self, grad: Tensor) -> Tensor:
        """Return a parameter's gradient as it is to be summed."""
        return self._check(grad.to(self.dtype) / (self.predivisor if self.dtype == torch.float16 else self.scale))

    def unscale_activation(self, grad: Tensor) -> Tensor:
        """Return the true gradient of an activation. That of a float16 activation needs the range of bfloat16."""
        return self._check(grad.to(torch.bfloat16 if grad.dtype == torch.float16 else grad.dtype) / self.scale)

    def finish(self, mean: Tensor) -> Tensor:
        """Return the true gradient, given the mean of the results of :meth:`unscale` in the parameters' dtype."""
        return self._check(mean / (self.scale / self.predivisor)) if self.dtype == torch.float16 else mean

    def back_off(self) -> None:
        """Halve the scale and forget the overflow. Raise Diverged if no scale can prevent it."""
        self.scale /= 2
        self._is_finite = True
        if self.scale < MIN_SCALE:
            raise Diverged(
                f"the gradients are not finite at any loss scale down to {MIN_SCALE:.0e}; try a smaller optimizer.lr, "
                "or precision.param_dtype: bfloat16"
            )

    def _check(self, x: Tensor) -> Tensor:
        if x.is_meta:
            return x
        self._is_finite = x.isfinite().all() & self._is_finite
        return x.nan_to_num_(0.0, 0.0, 0.0)
