"""Noise sources that can also draw on the GPU, which saves copying one number per element from the host."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

_HOST = torch.device("cpu")


@dataclass(frozen=True)
class NoiseSource:
    """A :class:`simdist.codecs.Noise` whose function ``draw(shape, device)`` has a separate stream for each device."""

    draw: Callable[[Sequence[int], torch.device], Tensor]

    def __call__(self, shape: Sequence[int], /) -> Tensor:
        return self.draw(shape, _HOST)


def draw_on_device(noise: Callable[[Sequence[int]], Tensor], shape: Sequence[int], device: torch.device) -> Tensor:
    """Return samples from the stream of ``device`` if ``noise`` has one, and otherwise those of the host.

    They differ between devices, so only draws that ``decode`` does not repeat may use this: a message in a checkpoint
    may be decoded on another device.
    """
    return noise.draw(shape, device) if isinstance(noise, NoiseSource) and device.type != "meta" else noise(shape)
