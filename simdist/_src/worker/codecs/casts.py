"""Codecs that cast the payload to another floating-point dtype."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from simdist._src.worker.codecs.codec import Cast, Noise, Payload, codecs


@codecs.register("fp32")
class Float32(Cast):
    """Cast to float32: 4 bytes per element, lossless for float32 runs.

    Paper: None.

    Bytes: 4 per element.

    Checked against: The format's error bound (``tests/worker/codecs/test_casts.py``).
    """

    name: ClassVar[str] = "fp32"
    dtype: ClassVar[torch.dtype] = torch.float32


@codecs.register("bf16")
class BFloat16(Cast):
    """Cast to bfloat16: 2 bytes per element, 8 significant bits and the range of float32.

    Sums are accumulated in the run's dtype, or in bfloat16 if ``accumulate=wire`` is set.

    Paper: None.

    Bytes: 2 per element.

    Checked against: The format's error bound (``tests/worker/codecs/test_casts.py``).
    """

    name: ClassVar[str] = "bf16"
    dtype: ClassVar[torch.dtype] = torch.bfloat16


@codecs.register("fp16")
class Float16(Cast):
    """Cast to float16: 2 bytes per element, 11 significant bits, saturating at +-65504 instead of overflowing.

    Paper: None.

    Bytes: 2 per element.

    Checked against: The format's error bound (``tests/worker/codecs/test_casts.py``).
    """

    name: ClassVar[str] = "fp16"
    dtype: ClassVar[torch.dtype] = torch.float16

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        if x.dtype == self.dtype:  # loss scaling must see that a sum has overflowed
            return (x,)
        limit = torch.finfo(torch.float16).max
        # clamp preserves NaN, so divergence stays visible.
        return (x.clamp(-limit, limit).to(self.dtype),)


@codecs.register("fp64")
class Float64(Cast):
    """Cast to float64: 8 bytes per element, lossless for float64 runs (for references and tests).

    Paper: None.

    Bytes: 8 per element.

    Checked against: The format's error bound (``tests/worker/codecs/test_casts.py``).
    """

    name: ClassVar[str] = "fp64"
    dtype: ClassVar[torch.dtype] = torch.float64


def native(dtype: torch.dtype | str) -> str:
    """Return the name of the codec that sends ``dtype`` unchanged.

    >>> native("bfloat16"), native(torch.float64)
    ('bf16', 'fp64')
    """
    kinds = (Float32, BFloat16, Float16, Float64)
    return next(kind.name for kind in kinds if dtype in (kind.dtype, str(kind.dtype).removeprefix("torch.")))
