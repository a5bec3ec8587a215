"""Signs with one scale (card 12): the compressors of EF-signSGD and of 1-bit Adam."""

from __future__ import annotations

from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist.codecs.bit_packing import pack, unpack
from simdist.codecs.codec import Codec, Messages, Noise, Payload, codecs
from simdist.codecs.deterministic_sum import tree_sum
from simdist.compute_types import CodingCost


@codecs.register("sign")
class Sign(Codec):
    """1 bit a number and one scale: ``(||x||_1 / d) sign(x)``; use with error feedback (EF-signSGD, arXiv 1901.09847).

    Payload of a message of ``length`` numbers: ``ceil(length / 8) + 4`` bytes. ``sign(0)`` is +1, as one bit has no
    third value; a message of zeros has the scale 0. ``||C(x) - x||^2 = ||x||^2 - ||x||_1^2 / d``. On the stateless wire
    each slice of a two-shot sum has a scale of its own; what a worker with a memory sends to slices' owners has one
    (zeros that pad the last slice count in its d).

    Attributes:
        norm: ``l1`` as above, or ``l2``, which 1-bit Adam takes (arXiv 2102.02888): ``(||x||_2 / sqrt(d)) sign(x)``
            keeps the size of x, but is no contraction: the error may be larger than x where few numbers are not small.
    """

    name: ClassVar[str] = "sign"

    norm: Literal["l1", "l2"] = "l1"

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "needed"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return pack(x < 0, 1), self._scale(tree_sum(self._sizes(x)) / x.shape[-1])

    def encode_slices(self, x: Tensor, noise: Noise) -> Payload:
        slices, length = x.shape[-2:]
        scale = self._scale(tree_sum(tree_sum(self._sizes(x))) / (slices * length))
        return pack(x < 0, 1), scale.unsqueeze(-2).expand(*x.shape[:-1], 1)

    def _sizes(self, x: Tensor) -> Tensor:
        return x.abs() if self.norm == "l1" else x.double().square()

    def _scale(self, mean: Tensor) -> Tensor:
        return (mean if self.norm == "l1" else mean.sqrt()).float().unsqueeze(-1)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        negative, scale = payload
        scale = scale.to(dtype)
        return torch.where(unpack(negative, 1, length) > 0, -scale, scale)

    def encode_cost(self, sent: Messages) -> CodingCost:
        # the norm first, by a kernel of its own
        return super().encode_cost(sent) + CodingCost(sent.numbers, sent.plain_bytes, 1)
