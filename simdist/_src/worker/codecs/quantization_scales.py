"""Helpers for quantization with one scale per bucket: bucketing, scale selection and rounding."""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.worker.codecs.codec import Noise
from simdist._src.worker.codecs.noise_source import draw_on_device

ScaleFormat = Literal["fp32", "bf16"]
Rounding = Literal["stochastic", "nearest"]

_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


def split_buckets(x: Tensor, bucket: int) -> Tensor:
    """Split messages ``[..., length]`` into ``[..., buckets, bucket]``, padding the last bucket with zeros.

    A message shorter than ``bucket`` becomes a single unpadded bucket.
    """
    length = x.shape[-1]
    size = min(bucket, length)
    padded = pad(x, (0, -length % size)) if length % size else x
    rows: Tensor = padded.unflatten(-1, (-1, size))
    return rows


def merge_buckets(rows: Tensor, length: int) -> Tensor:
    """Merge buckets into messages ``[..., length]``, dropping the padding added by :func:`split_buckets`."""
    return rows.flatten(-2)[..., :length]


def compute_scale(peak: Tensor, top: float, scale_format: ScaleFormat) -> Tensor:
    """Return the smallest scale ``s`` representable in ``scale_format`` such that ``s * top >= peak``.

    ``peak`` is a bucket's largest magnitude and ``top`` the largest quantized value. Rounding to nearest could give a
    smaller scale, which would clip the peak. The scale is zero for a zero peak. It is infinite or NaN if the peak is,
    or if it overflows the format, so that divergence stays visible.
    """
    dtype = _DTYPES[scale_format]
    peak = peak.double()
    scale = (peak / top).to(dtype)
    return scale.nextafter(scale.masked_fill(scale.double() * top < peak, torch.inf))


def divide_by_scale(rows: Tensor, scale: Tensor) -> Tensor:
    """Divide ``rows`` ``[..., buckets, bucket]`` by their per-bucket scales, giving zero instead of NaN."""
    divisor = scale.to(rows.dtype).unsqueeze(-1)
    return (rows / divisor.masked_fill(divisor == 0, 1)).nan_to_num_(0.0)


def round_to_integers(z: Tensor, rounding: Rounding, noise: Noise) -> Tensor:
    """Round to integers, either to nearest (ties to even) or up with probability equal to the fractional part.

    In stochastic rounding, the noise is compared with the fractional part rather than added to the value, so integers
    never change.
    """
    if rounding == "nearest":
        return z.round()
    low = z.floor()
    # Comparing in place gives floats, which is several times faster on a CPU than adding booleans.
    return (z - low).gt_(draw_on_device(noise, z.shape, z.device).to(z)).add_(low)
