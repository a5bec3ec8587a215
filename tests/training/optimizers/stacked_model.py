"""A mixture of experts with one stacked parameter, and an equivalent model with one parameter per matrix."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

DIM, HIDDEN, EXPERTS = 6, 9, 5


class Stacked(nn.Module):
    """Five experts: of 4 shards three hold two of them at most, the last one none."""

    def __init__(self) -> None:
        super().__init__()
        self.inlet = nn.Linear(DIM, DIM)
        self.up = nn.Parameter(torch.randn(EXPERTS, DIM, HIDDEN) / 3)
        self.down = nn.Parameter(torch.randn(EXPERTS, HIDDEN, DIM) / 3)
        self.head = nn.Linear(DIM, 3)

    def experts(self) -> tuple[Tensor, Tensor]:
        return self.up, self.down

    def forward(self, x: Tensor) -> Tensor:
        up, down = self.experts()
        x = torch.tanh(self.inlet(x))
        y = torch.bmm(torch.relu(torch.bmm(x.expand(EXPERTS, -1, -1), up)), down)
        out: Tensor = self.head(x + y.mean(0))
        return out


class Apart(Stacked):
    """Parameters are called as simdist calls the matrices of a stacked one."""

    def __init__(self) -> None:
        super().__init__()
        for name in ("up", "down"):
            whole = getattr(self, name)
            delattr(self, name)
            for i in range(EXPERTS):
                self.register_parameter(f"{name}[{i}]", nn.Parameter(whole.detach()[i].clone()))

    def experts(self) -> tuple[Tensor, Tensor]:
        up, down = (torch.stack([getattr(self, f"{name}[{i}]") for i in range(EXPERTS)]) for name in ("up", "down"))
        return up, down


def stacked() -> nn.Module:
    return Stacked()


def apart() -> nn.Module:
    return Apart()


def loss(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).square().mean()


def data() -> TensorDataset:
    x = torch.randn(100, DIM)
    return TensorDataset(x, x[:, :3].sin())
