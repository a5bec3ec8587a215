"""Linear quantization between each bucket's minimum and maximum, as in MuLoCo (arXiv 2505.23725)."""

from __future__ import annotations

from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.quantization_scales import divide_by_scale, merge_buckets, split_buckets


@codecs.register("minmax")
class MinMax(Codec):
    """Evenly spaced levels from each bucket's minimum to its maximum, 2 bits by default (arXiv 2505.23725).

    Each element is rounded to the nearest level, which is biased, so use error feedback. A bucket that contains a NaN
    or an infinity decodes to NaN.

    Bytes: ``ceil(d bits / 8) + 8 ceil(d / bucket)`` for d elements.

    Checked against: Recorded outputs of facebookresearch/MuLoCo 475bbf4 (``tests/worker/codecs/test_quantizers.py``).

    Attributes:
        bits: Bits per element.
        bucket: Number of elements that share a center and a step, both in float32. MuLoCo uses a row or a tensor.
    """

    name: ClassVar[str] = "minmax"

    bits: Annotated[int, Field(ge=2, le=8)] = 2
    bucket: PositiveInt = 256

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        length, top = x.shape[-1], 2**self.bits - 1
        # Repeat the last element as padding, so that it does not change the range of the last bucket.
        padding = x[..., -1:].expand(*x.shape[:-1], -length % min(self.bucket, length))
        rows = split_buckets(torch.cat([x, padding], -1), self.bucket).float()
        # Halves cannot overflow, even if the range exceeds the largest float32.
        low, high = rows.amin(-1) / 2, rows.amax(-1) / 2
        center, step = low + high, (high - low) / (top / 2)
        codes = (divide_by_scale(rows - center.unsqueeze(-1), step) + top / 2).round().clamp(0, top)
        stored = pack(merge_buckets(codes, length).int(), self.bits)
        return stored, torch.where(step.isfinite(), center, torch.nan), step

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, center, step = payload
        levels = split_buckets(unpack(stored, self.bits, length).float(), self.bucket) - (2**self.bits - 1) / 2
        return merge_buckets(levels * step.unsqueeze(-1) + center.unsqueeze(-1), length).to(dtype)
