"""A model with tensors that a checkpoint stores as separate files, but which take little space in an archive.

A stored run has the hashes of these definitions, so do not change them.
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

#: Each of two shards of the table has 256 KiB in float64, which is the smallest part of checkpoint format 5.
ROWS = 2**14
USED_ROWS = 16


class Model(nn.Module):
    """Has a table whose unused rows stay zero, as does their optimizer state."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(ROWS, 4)
        nn.init.zeros_(self.table.weight)
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.head = nn.Linear(4, 2)

    def forward(self, rows):
        x = self.table(rows)
        for block in self.blocks:
            x = x + block(x).tanh()
        return self.head(x)


def compute_loss(output, target):
    return (output - target).square().mean()


def make_dataset():
    """Return examples that use rows of both shards."""
    index = torch.arange(10 * USED_ROWS) % USED_ROWS
    return TensorDataset(index * (ROWS // USED_ROWS), torch.stack([index % 2, index / USED_ROWS], dim=1))
