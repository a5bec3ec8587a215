"""The 4-bit floating-point format E3M0 of Streaming DiLoCo (arXiv 2501.18512)."""

from __future__ import annotations

from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.quantization_scales import (
    Rounding,
    compute_scale,
    divide_by_scale,
    merge_buckets,
    round_to_integers,
    split_buckets,
)

#: Code 0 is zero, and a code c from 1 to 7 is 2^(c - 1) times the scale. The fourth bit is the sign.
_LARGEST, _SIGN_BIT = 64, 8


@codecs.register("fp4_e3m0")
class Float4(Codec):
    """FP4 e3m0: a sign and one of 7 powers of two or zero, in half a byte per element (arXiv 2501.18512).

    A bucket that contains a NaN or an infinity decodes to NaN.

    Bytes: A message of ``length`` elements takes ``ceil(length / 2) + 4 ceil(length / bucket)`` bytes.

    Deviations: The scaling and the rounding are our choices.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).

    Attributes:
        bucket: Number of elements that share a float32 scale, which makes their largest magnitude the largest value.
        rounding: ``nearest``, or ``stochastic``, which is unbiased.
    """

    name: ClassVar[str] = "fp4_e3m0"
    random: ClassVar[Literal["no", "own", "shared"]] = "own"

    bucket: PositiveInt = 1024
    rounding: Rounding = "nearest"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        rows = split_buckets(x, self.bucket)
        scales = compute_scale(rows.abs().amax(-1), _LARGEST, "fp32")
        z = merge_buckets(divide_by_scale(rows, scales), x.shape[-1])
        # Magnitudes from 2^(e - 1) to 2^e map linearly to the codes e to e + 1, and those below 1 to themselves.
        mantissas, exponents = z.abs().clamp(max=_LARGEST).frexp()
        position = torch.where(exponents > 0, 2 * mantissas - 1, z.abs())
        codes = exponents.clamp(min=0) + round_to_integers(position, self.rounding, noise).int()
        return pack(torch.where(z < 0, codes + _SIGN_BIT, codes), 4), scales

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, scales = payload
        codes = unpack(stored, 4, length).int()
        magnitudes = ((1 << codes % _SIGN_BIT) >> 1).to(dtype)
        rows = split_buckets(torch.where(codes < _SIGN_BIT, magnitudes, -magnitudes), self.bucket)
        return merge_buckets(rows * scales.to(dtype).unsqueeze(-1), length)
