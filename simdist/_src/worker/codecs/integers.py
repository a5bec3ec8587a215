"""Integer quantization to 4, 8 or 16 bits with one scale per bucket, in the style of QSGD (arXiv 1610.02132)."""

from __future__ import annotations

from abc import ABC
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.deterministic_sum import tree_sum
from simdist._src.worker.codecs.quantization_scales import (
    Rounding,
    ScaleFormat,
    compute_scale,
    divide_by_scale,
    merge_buckets,
    round_to_integers,
    split_buckets,
)


class IntegerCodec(Codec, ABC):
    """Base class for integer codecs: send ``round(x / s)`` with one scale s per bucket, and multiply by s to decode.

    A message of ``length`` elements takes ``ceil(length bits / 8) + ceil(length / bucket) b_scale`` bytes, where
    b_scale is 4 (fp32) or 2 (bf16). Codes range from ``-top`` to ``top = 2^(bits-1) - 1``. The error per element is
    below s (stochastic) or at most s / 2 (nearest). A bucket that contains a NaN or an infinity decodes to NaN.

    Attributes:
        bucket: Number of elements that share a scale. The last bucket may be shorter; padding is not sent.
        rounding: ``stochastic`` rounds up with probability equal to the fractional part, which is unbiased with a
            variance of at most s^2/4 per element. ``nearest`` suits error feedback.
        scale: ``max`` uses ``max|x| / top``. ``norm`` uses the coarser ``||x||_2 / top`` of QSGD (arXiv 1610.02132).
        scale_format: The dtype of the scales, which are rounded up so that the largest element is not clipped.
    """

    bucket: PositiveInt = 1024
    rounding: Rounding = "stochastic"
    scale: Literal["max", "norm"] = "max"
    scale_format: ScaleFormat = "fp32"

    random: ClassVar[Literal["no", "own", "shared"]] = "own"
    bits: ClassVar[int]

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        top = 2 ** (self.bits - 1) - 1
        rows = split_buckets(x, self.bucket)
        peak = rows.abs().amax(-1) if self.scale == "max" else tree_sum(rows.square()).sqrt()
        scales = compute_scale(peak, top, self.scale_format)
        z = merge_buckets(divide_by_scale(rows, scales), x.shape[-1])
        codes = round_to_integers(z, self.rounding, noise).clamp_(-top, top)
        return self._stored(codes), scales

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, scales = payload
        rows = split_buckets(self._codes(stored, length).to(dtype), self.bucket)
        return merge_buckets(rows * scales.to(dtype).unsqueeze(-1), length)

    def _stored(self, codes: Tensor) -> Tensor:
        if self.bits < 8:
            return pack(codes.to(torch.int8) & (2**self.bits - 1), self.bits)
        return codes.to(torch.int8 if self.bits == 8 else torch.int16)

    def _codes(self, stored: Tensor, length: int) -> Tensor:
        if self.bits >= 8:
            return stored
        codes = unpack(stored, self.bits, length).view(torch.int8)
        # Extend the sign of the two's complement. On a CPU, ``torch.where`` takes twenty times as long.
        sign_bit: int = 2 ** (self.bits - 1)
        return (codes ^ sign_bit) - sign_bit


@codecs.register("int8")
class Int8(IntegerCodec):
    """8-bit integers with unbiased stochastic rounding and a scale per 1024 elements (QSGD style, arXiv 1610.02132).

    Bytes: ``d + 4 ceil(d / bucket)`` for d elements, with fp32 scales.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).
    """

    name: ClassVar[str] = "int8"
    bits: ClassVar[int] = 8


@codecs.register("int4")
class Int4(IntegerCodec):
    """4-bit integers with unbiased stochastic rounding and a scale per 1024 elements (QSGD style, arXiv 1610.02132).

    Bytes: ``ceil(d / 2) + 4 ceil(d / bucket)`` for d elements, with fp32 scales.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).
    """

    name: ClassVar[str] = "int4"
    bits: ClassVar[int] = 4


@codecs.register("int16")
class Int16(IntegerCodec):
    """16-bit integers with a scale per 1024 elements: a nearly lossless variant of int8 (arXiv 1610.02132).

    Bytes: ``2 d + 4 ceil(d / bucket)`` for d elements, with fp32 scales.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).
    """

    name: ClassVar[str] = "int16"
    bits: ClassVar[int] = 16
