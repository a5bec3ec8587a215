"""A wrapper that encodes equal segments of a message independently, so that one collective serves many tensors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.worker.codecs.codec import Codec, Messages, Noise, Payload
from simdist._src.worker.codecs.noise_source import NoiseSource, draw_on_device


class Segmented(Codec):
    """The codec ``inner``, of fixed size, on each of ``count`` segments. Scenarios cannot select it."""

    name: ClassVar[str] = "segmented"

    inner: Codec
    count: int

    # Other codecs fix these two as class variables, which mypy does not let a property override.
    @property
    def reduction(self) -> Literal["sum", "two_shot", "gather"]:  # type: ignore[override]
        return self.inner.reduction

    @property
    def random(self) -> Literal["no", "own", "shared"]:  # type: ignore[override]
        return self.inner.random

    @property
    def label(self) -> str:
        return self.inner.label

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        payload = self.inner.to_wire(x.unflatten(-1, (self.count, -1)), _split_noise(noise, x.ndim - 1))
        return tuple(part.flatten(-2) for part in payload)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        segments = tuple(part.unflatten(-1, (self.count, part.shape[-1] // self.count)) for part in payload)
        noise = _split_noise(noise, payload[0].ndim - 1)
        return self.inner.from_wire(segments, length // self.count, dtype, noise).flatten(-2)

    def estimate_cost(self, messages: Messages, encodes: bool) -> CodingCost:
        own = replace(messages, length=messages.length // self.count, payload=messages.payload / self.count)
        cost = self.inner.estimate_cost(own, encodes)
        return CodingCost(self.count * cost.flops, self.count * cost.memory_bytes, cost.kernels)

    def lossless(self, dtype: torch.dtype) -> bool:
        return self.inner.lossless(dtype)

    def sum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return self.inner.sum_dtype(dtype)


def _split_noise(noise: Noise, lead: int) -> Noise:
    """Return noise for the segments, drawn as one vector for each message of the first ``lead`` dimensions."""

    def draw(shape: Sequence[int], device: torch.device) -> Tensor:
        return draw_on_device(noise, (*shape[:lead], prod(shape[lead:])), device).reshape(tuple(shape))

    return NoiseSource(draw)
