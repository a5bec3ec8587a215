"""Encoding and decoding costs, attached to an axis so that the timing model charges them to its collectives."""

from __future__ import annotations

from dataclasses import replace

import torch

from simdist._src.base.compute_types import CodingCost
from simdist._src.worker.codecs import Codec, Messages, decoding, encoding
from simdist._src.worker.program import Axis


def encoded(axis: Axis, encoding: str, encode: CodingCost | None = None, decode: CodingCost | None = None) -> Axis:
    """Return a copy of ``axis`` whose collectives are logged under ``encoding`` and charged these coding costs."""
    return axis.labelled(replace(axis.label, encoding=encoding, encode=encode, decode=decode))


def coded(
    axis: Axis,
    codec: Codec,
    own: Messages,
    received: Messages | None = None,
    *,
    encodes: bool = True,
    decodes: bool = True,
) -> Axis:
    """Return a copy of ``axis`` whose collectives are logged under ``codec`` and charged its coding costs.

    Args:
        own: messages that this worker encodes.
        received: messages that it decodes; None means the same as ``own``.
        encodes: False if the payload is assembled from data that is already encoded.
        decodes: False if the received data is forwarded without decoding.
    """
    return encoded(
        axis,
        codec.label,
        encoding(codec, own) if encodes else None,
        decoding(codec, received or own) if decodes else None,
    )


def adding(messages: int, length: int, dtype: torch.dtype, arrived: torch.dtype) -> CodingCost:
    """Return the cost of one kernel that sums ``messages`` vectors of dtype ``arrived`` into one of ``dtype``."""
    moved = messages * length * arrived.itemsize + length * dtype.itemsize
    return CodingCost(messages * length, moved, 1, messages * length)
