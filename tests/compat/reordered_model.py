"""A model whose parameters checkpoint format 1 ordered and grouped differently than the current one does."""

import torch
from torch import nn
from torch.utils.data import TensorDataset


class Model(nn.Module):
    """Has a convolution, a frozen bias, and blocks that run in reverse registration order."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv1d(2, 4, 3)
        self.conv.bias.requires_grad_(False)
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        x = self.conv(x).flatten(1)
        for block in reversed(self.blocks):
            x = block(x).tanh()
        return self.head(x)


def compute_loss(output, target):
    return (output - target).square().mean()


def make_dataset():
    """Return identical examples, so that batch order does not matter."""
    return TensorDataset(torch.arange(-2.0, 4.0).view(1, 2, 3).repeat(100, 1, 1) / 4, torch.ones(100, 2))
