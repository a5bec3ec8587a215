"""What encoding and decoding take a worker, for messages that a program encodes by itself: the clock prices it."""

from __future__ import annotations

from dataclasses import replace

import torch

from simdist.codecs import Codec, Messages, decoding, encoding
from simdist.compute_types import CodingCost
from simdist.program import Axis


def encoded(axis: Axis, encoding: str, encode: CodingCost | None = None, decode: CodingCost | None = None) -> Axis:
    """Return the axis with what the ledger says of its payloads' encoding, and what that costs before and after."""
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
    """Return the axis for messages of a codec.

    Args:
        own: what a worker encodes.
        received: what it decodes; None: as many as it sent.
        encodes: off where a payload is made of others, without encoding.
        decodes: off where what arrives travels on as it is.
    """
    return encoded(
        axis,
        codec.label,
        encoding(codec, own) if encodes else None,
        decoding(codec, received or own) if decodes else None,
    )


def adding(messages: int, length: int, dtype: torch.dtype, arrived: torch.dtype) -> CodingCost:
    """Return what it costs to add up so many messages of plain numbers in a format, which arrived in another.

    One kernel reads them all and writes their sum.
    """
    moved = messages * length * arrived.itemsize + length * dtype.itemsize
    return CodingCost(messages * length, moved, 1, messages * length)
