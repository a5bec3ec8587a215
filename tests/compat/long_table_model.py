"""The model of ``table_model.py`` with a table whose shards are separate files of a checkpoint on four shards too.

A stored run has the hash of this definition, so do not change it.
"""

from torch import nn

from tests.compat.table_model import ROWS, Model


class LongTableModel(Model):
    """Has twice the rows. Examples use only the first half, so the last two shards are equal."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(2 * ROWS, 4)
        nn.init.zeros_(self.table.weight)
