"""User-defined modules with nested, uneven, frozen, reused and unused FSDP units."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

WIDTH, CLASSES = 10, 5


class Block(nn.Module):
    """A residual block; 2, 3 and 4 shards leave some of the 7 rows over."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 7)
        self.down = nn.Linear(7, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(torch.tanh(self.up(self.norm(x))))


class Encoder(nn.Module):
    """Blocks, and parameters of its own around them."""

    def __init__(self) -> None:
        super().__init__()
        self.inlet = nn.Conv1d(1, 5, 8)
        self.blocks = nn.ModuleList(Block() for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        x = self.inlet(x.unsqueeze(1)).flatten(1)
        for block in self.blocks:
            x = block(x)
        return x


class Net(nn.Module):
    """Units in units; of the head's and the convolution's 5 rows the last of 4 shards gets none."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(WIDTH))
        self.encoder = Encoder()
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.scale * self.encoder(x))
        return scores


class Twice(Net):
    """Calls its encoder's first block twice."""

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.scale * self.encoder.blocks[0](self.encoder(x)))
        return scores


class Unused(Net):
    """Has a block that it never calls."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder.blocks.append(Block())

    def forward(self, x: Tensor) -> Tensor:
        x = self.encoder.inlet(x.unsqueeze(1)).flatten(1)
        for block in self.encoder.blocks[:3]:
            x = block(x)
        scores: Tensor = self.head(self.scale * x)
        return scores


class InTurns(Net):
    """Calls its encoder's first block again after the others."""

    def forward(self, x: Tensor) -> Tensor:
        x = self.encoder(x)
        for i in (0, 2, 0):
            x = self.encoder.blocks[i](x)
        scores: Tensor = self.head(self.scale * x)
        return scores


class Recycled(Net):
    """Runs its encoder's first block on its own output, the first time without gradients."""

    def forward(self, x: Tensor) -> Tensor:
        x = self.encoder(x)
        with torch.no_grad():
            before = self.encoder.blocks[0](x)
        scores: Tensor = self.head(self.scale * self.encoder.blocks[0](x + before))
        return scores


class Idle(Net):
    """Has a layer in its first block that it never uses."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder.blocks[0].idle = nn.Linear(3, 3)


class ShiftedBlock(Block):
    def forward(self, x: Tensor, table: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(x * table)


class WithTable(nn.Module):
    """Passes a float32 buffer to each block, as decoders do with their rotary tables."""

    def __init__(self) -> None:
        super().__init__()
        self.inlet = nn.Linear(9, WIDTH)
        self.blocks = nn.ModuleList(ShiftedBlock() for _ in range(2))
        self.head = nn.Linear(WIDTH, CLASSES)
        self.register_buffer("table", torch.linspace(0.7, 1.3, WIDTH), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        x = self.inlet(x)
        for block in self.blocks:
            x = block(x, table=self.table)
        scores: Tensor = self.head(x)
        return scores


def frozen(*names: str) -> nn.Module:
    net = Net()
    for name in names:
        net.get_submodule(name).requires_grad_(False)
    return net


def make_frozen() -> nn.Module:
    """The first block's weights are not trained."""
    return frozen("encoder.blocks.0.up")


def make_frozen_start() -> nn.Module:
    """No gradient goes back beyond the third block."""
    return frozen("encoder.inlet", "encoder.blocks.0", "encoder.blocks.1")


def make_frozen_block() -> nn.Module:
    return frozen("encoder.blocks.1")


def make_frozen_end() -> nn.Module:
    return frozen("encoder.blocks.2", "head")


def make_frozen_all_but_head() -> nn.Module:
    net = frozen("encoder")
    net.scale.requires_grad_(False)
    return net


def make_sequential() -> nn.Module:
    """Every layer is a unit, and the root holds nothing."""
    return nn.Sequential(nn.Linear(9, 6), nn.ReLU(), nn.Linear(6, CLASSES))


def loss(scores: Tensor, classes: Tensor) -> Tensor:
    return cross_entropy(scores, classes)


def make_data() -> TensorDataset:
    inputs = torch.randn(80, 9)
    return TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))
