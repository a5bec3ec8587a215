"""Closed-form inputs on which reference implementations were run to record expected values. They need no RNG."""

from __future__ import annotations

import math

import torch
from torch import Tensor


def gradient(shape: tuple[int, ...], step: int, rank: int = 0) -> Tensor:
    """Return a worker's float64 gradient at a zero-based ``step``. Gradients are correlated across workers."""
    places = torch.arange(1, 1 + math.prod(shape), dtype=torch.float64)
    return (torch.sin(places * (step + 1.5)) + torch.cos(places * places * (rank + 0.7))).reshape(shape)


def sums(x: Tensor) -> Tensor:
    """Return eight weighted sums of a tensor's elements, as a compact checksum."""
    places = torch.arange(1, 1 + x.numel(), dtype=torch.float64)
    return torch.stack([(x.flatten() * torch.sin(places * (k + 1.5))).sum() for k in range(8)])
