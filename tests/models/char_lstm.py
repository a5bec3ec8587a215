"""A two-layer character LSTM with dropout, as in the LEAF Shakespeare benchmark for federated learning."""

from __future__ import annotations

from collections.abc import Iterator

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import IterableDataset

VOCABULARY, EMBED, HIDDEN, TIME = 40, 8, 24, 10


class CharLSTM(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, EMBED)
        self.rnn = nn.LSTM(EMBED, HIDDEN, num_layers=2, batch_first=True, dropout=0.2)
        self.head = nn.Linear(HIDDEN, VOCABULARY)

    def forward(self, characters: Tensor) -> Tensor:
        scores: Tensor = self.head(self.rnn(self.embed(characters))[0])
        return scores

    def example_inputs(self) -> Tensor:
        return torch.zeros(4, TIME, dtype=torch.long)


def model() -> nn.Module:
    return CharLSTM()


def loss(scores: Tensor, characters: Tensor) -> Tensor:
    return F.cross_entropy(scores.flatten(0, 1), characters.flatten(), reduction="sum") / len(scores)


class Lines(IterableDataset[tuple[Tensor, Tensor]]):
    """A stream of lines."""

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        for _ in range(200):
            line = torch.randint(0, VOCABULARY, (TIME + 1,))
            yield line[:-1], line[1:]


def data() -> IterableDataset[tuple[Tensor, Tensor]]:
    return Lines()


def forward_flops(batch: int) -> int:
    gates = 2 * TIME * 4 * HIDDEN * (EMBED + HIDDEN + HIDDEN + HIDDEN)
    return batch * (gates + 2 * TIME * HIDDEN * VOCABULARY)
