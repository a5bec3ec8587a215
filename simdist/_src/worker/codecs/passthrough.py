"""Raw-byte payloads for algorithms that do their own encoding. They are sent unchanged and counted exactly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.worker.codecs.codec import Codec, Noise, Payload


class Packed(Codec):
    """The identity codec for payloads that an algorithm has already encoded. Scenarios cannot select it."""

    name: ClassVar[str] = "packed"
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "sum"
    pointwise: ClassVar[bool] = True

    def lossless(self, dtype: torch.dtype) -> bool:
        return True

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return (x,)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        return payload[0]


def to_bytes(payload: Payload) -> Tensor:
    """Concatenate the bytes of a payload's tensors ``[..., k_i]`` into one uint8 tensor ``[..., bytes]``."""
    return torch.cat([part.contiguous().view(torch.uint8) for part in payload], -1)


def from_bytes(data: Tensor, like: Sequence[Tensor]) -> Payload:
    """Invert :func:`to_bytes`, taking each tensor's dtype and last dimension from ``like``."""
    sizes = [part.shape[-1] * part.element_size() for part in like]
    parts = data.split(sizes, -1)
    # Copy, because viewing as another dtype needs an aligned offset and standard strides, even in size-one dimensions.
    copies = (part.clone(memory_format=torch.contiguous_format) for part in parts)
    return tuple(part.view(sample.dtype) for part, sample in zip(copies, like, strict=True))
