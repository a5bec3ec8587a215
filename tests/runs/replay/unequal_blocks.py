"""A model whose blocks are equal only in part."""

import torch
from torch import nn


class Block(nn.Module):
    def __init__(self, hidden):
        super().__init__()
        self.up = nn.Linear(16, hidden)
        self.down = nn.Linear(hidden, 16)

    def forward(self, x):
        return x + self.down(self.up(x).relu())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(Block(hidden) for hidden in (32, 32, 24, 32, 24, 32))
        self.blocks[3].up.requires_grad_(False)
        self.head = nn.Linear(16, 8)

    def example_inputs(self):
        return (torch.zeros(4, 16),)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def make_model():
    return Model()
