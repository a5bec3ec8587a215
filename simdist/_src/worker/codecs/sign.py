"""Scaled sign compression, as used by EF-signSGD (arXiv 1901.09847) and 1-bit Adam (arXiv 2102.02888)."""

from __future__ import annotations

from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.deterministic_sum import tree_sum


@codecs.register("sign")
class Sign(Codec):
    """Scaled sign: 1 bit per element times the mean magnitude; use with error feedback (arXiv 1901.09847).

    This is the compressor of EF-signSGD. ``sign(0)`` is +1, and an all-zero message has scale 0. For a message x of d
    elements, the squared error is ``||x||^2 - ||x||_1^2 / d``.

    A reduction sends one slice of the message to each rank. Without error feedback, each slice has its own scale. With
    error feedback, all slices that a worker sends share one scale, and the padding of the last slice counts toward d.

    Bytes: ``ceil(d / 8) + 4`` per message.

    Checked against: Its definition only (``tests/worker/codecs/test_quantizers.py``).

    Attributes:
        norm: ``l1`` scales by ``||x||_1 / d``. ``l2`` scales by ``||x||_2 / sqrt(d)``, as in 1-bit Adam (arXiv
            2102.02888). That preserves the norm of x but is not contractive: the error can exceed x if a few elements
            dominate.
    """

    name: ClassVar[str] = "sign"

    norm: Literal["l1", "l2"] = "l1"

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "needed"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return pack(x < 0, 1), self._scale(tree_sum(self._magnitudes(x)) / x.shape[-1])

    def encode_slices(self, x: Tensor, noise: Noise) -> Payload:
        slices, length = x.shape[-2:]
        scale = self._scale(tree_sum(tree_sum(self._magnitudes(x))) / (slices * length))
        return pack(x < 0, 1), scale.unsqueeze(-2).expand(*x.shape[:-1], 1)

    def _magnitudes(self, x: Tensor) -> Tensor:
        return x.abs() if self.norm == "l1" else x.double().square()

    def _scale(self, mean: Tensor) -> Tensor:
        return (mean if self.norm == "l1" else mean.sqrt()).float().unsqueeze(-1)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        negative, scale = payload
        # On a CPU, ``torch.where`` takes several times as long.
        return (1 - 2 * unpack(negative, 1, length).view(torch.int8)).to(dtype).mul_(scale.to(dtype))
