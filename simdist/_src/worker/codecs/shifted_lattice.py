"""The weight quantizer of QSDP (arXiv 2302.02390): rounding to a lattice with a random shift per bucket."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import AfterValidator
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.quantization_scales import (
    ScaleFormat,
    compute_scale,
    divide_by_scale,
    merge_buckets,
    split_buckets,
)


def _validate_bits(bits: int) -> int:
    if not 2 <= bits <= 16:
        raise ValueError(f"got {bits}; expected 2 to 16 bits")
    return bits


@codecs.register("qsdp")
class ShiftedLattice(Codec):
    """QSDP weight quantization: a randomly shifted lattice, 1 byte per element by default (arXiv 2302.02390).

    An element x decodes to ``s (round(x / s - u) + u)``, where ``s = max|x| / (2^(bits-1) - 1)`` and u is uniform in
    [-1/2, 1/2), both per bucket. The receiver regenerates u from the shared seed. The result is unbiased over u, with
    an error of at most s / 2.

    This codec is intended for parameter all-gathers (``wire.params``): repeated gathers in a step use the same u and
    give the same weights. Zeros in a nonzero bucket decode to ``s u``, so do not use it where zero padding enters a
    computation. The full method is ``wire: {params: qsdp, grads: int8, vectors: fp32}``.

    Bytes: A message of ``length`` elements takes ``ceil(length bits / 8) + ceil(length / bucket) b_scale`` bytes, with
    b_scale bytes per scale.

    Deviations: Only the random shift is confirmed, by the paper's abstract; the authors' IST-DASLab/torch_cgx fa9116c
    lacks it. The scale, bucket size, bit width and the rest of the formula have not been checked against the paper.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).

    Attributes:
        bits: Bits per element, from 2 to 16.
        bucket: Number of elements that share a scale.
        scale_format: The dtype in which scales are sent.
    """

    name: ClassVar[str] = "qsdp"
    random: ClassVar[Literal["no", "own", "shared"]] = "own"

    bits: Annotated[int, AfterValidator(_validate_bits)] = 8
    bucket: PositiveInt = 1024
    scale_format: ScaleFormat = "fp32"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        top = 2 ** (self.bits - 1) - 1
        rows = split_buckets(x, self.bucket)
        scales = compute_scale(rows.abs().amax(-1), top, self.scale_format)
        codes = (divide_by_scale(rows, scales) - _shift(scales.shape, noise, x)).round().clamp(-top, top)
        return pack(merge_buckets(codes, x.shape[-1]).int() + top, self.bits), scales

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        stored, scales = payload
        top = 2 ** (self.bits - 1) - 1
        rows = split_buckets(unpack(stored, self.bits, length).to(dtype) - top, self.bucket)
        scales = scales.to(dtype)
        return merge_buckets((rows + _shift(scales.shape, noise, scales)) * scales.unsqueeze(-1), length)


def _shift(shape: Sequence[int], noise: Noise, like: Tensor) -> Tensor:
    """Draw one shift per bucket, ``[..., buckets, 1]``."""
    return (noise(shape).to(like) - 0.5).unsqueeze(-1)
