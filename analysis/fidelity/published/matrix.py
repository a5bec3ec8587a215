"""A single-matrix model that isolates the cost of gradient compression in `simdist plan`."""

from __future__ import annotations

import torch
from torch import Tensor, nn

SIDE = 4096


class Matrix(nn.Module):
    """A matrix with 16.8 million elements."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SIDE, SIDE))

    def forward(self, x: Tensor) -> Tensor:
        return x @ self.weight

    def example_inputs(self) -> Tensor:
        return torch.zeros(1, SIDE)
