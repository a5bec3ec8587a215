"""Saturating 8-bit floating-point codecs (e4m3 and e5m2) with dynamic scaling."""

from __future__ import annotations

from abc import ABC
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.quantization_scales import (
    Rounding,
    compute_scale,
    divide_by_scale,
    merge_buckets,
    round_to_integers,
    split_buckets,
)


class Float8(Codec, ABC):
    """Base class for FP8 codecs, which send ``x / s`` with one scale ``s = max|x| / fp8_max`` per block.

    A message of ``length`` elements takes ``length + 4 ceil(length / block)`` bytes. The fp32 scales are computed from
    the current message (dynamic scaling), since delayed scaling would need state. Elements that fall below the format's
    normal range after scaling lose precision and eventually underflow to zero. A block that contains a NaN or an
    infinity decodes to NaN.

    Attributes:
        block: Number of elements that share a scale. By default the whole message shares one.
        rounding: ``nearest`` (ties to even) or ``stochastic`` (unbiased, between the two adjacent values).
    """

    block: PositiveInt | None = None
    rounding: Rounding = "nearest"

    random: ClassVar[Literal["no", "own", "shared"]] = "own"
    dtype: ClassVar[torch.dtype]

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        rows = split_buckets(x, self.block or x.shape[-1])
        limit = torch.finfo(self.dtype).max
        scales = compute_scale(rows.abs().amax(-1), limit, "fp32")
        z = merge_buckets(divide_by_scale(rows, scales), x.shape[-1])
        if self.rounding == "stochastic":
            quantum = self._quantum(z)
            z = round_to_integers(z / quantum, "stochastic", noise) * quantum
        # e4m3 has no infinity, and torch casts out-of-range values to NaN.
        return z.clamp(-limit, limit).to(self.dtype), scales

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, scales = payload
        rows = split_buckets(stored.to(dtype), self.block or length)
        return merge_buckets(rows * scales.to(dtype).unsqueeze(-1), length)

    def _quantum(self, z: Tensor) -> Tensor:
        """Return the spacing of representable values around each element, which is an exact power of two."""
        info = torch.finfo(self.dtype)
        # frexp's mantissas are in [1/2, 1)
        lowest = torch.tensor(info.tiny, dtype=z.dtype, device=z.device).frexp().exponent
        exponents = torch.maximum(z.frexp().exponent, lowest) - 1
        return info.eps * torch.exp2(exponents.to(z.dtype))


@codecs.register("fp8_e4m3")
class Float8E4M3(Float8):
    """FP8 e4m3: 1 byte per element, 4 significant bits and a dynamic range of 2^18 (arXiv 2209.05433).

    Bytes: ``d + 4 ceil(d / block)`` for d elements.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).
    """

    name: ClassVar[str] = "fp8_e4m3"
    dtype: ClassVar[torch.dtype] = torch.float8_e4m3fn


@codecs.register("fp8_e5m2")
class Float8E5M2(Float8):
    """FP8 e5m2: 1 byte per element, 3 significant bits and a dynamic range of 2^32 (arXiv 2209.05433).

    Bytes: ``d + 4 ceil(d / block)`` for d elements.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).
    """

    name: ClassVar[str] = "fp8_e5m2"
    dtype: ClassVar[torch.dtype] = torch.float8_e5m2
