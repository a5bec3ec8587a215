"""User-defined modules with different memory usage patterns."""

from __future__ import annotations

from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor, nn

WIDTH, TOKENS, BATCH = 512, 256, 8


class Planned(nn.Module):
    """Says on what it is planned."""

    def example_inputs(self) -> Tensor:
        return torch.randn(BATCH, TOKENS, WIDTH)


class Attention(nn.Module):
    """Written out, so that no kernel decides what is kept."""

    def __init__(self, heads: int = 8) -> None:
        super().__init__()
        self.heads = heads
        self.join = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = (y.unflatten(-1, (self.heads, -1)).transpose(1, 2) for y in self.join(x).chunk(3, -1))
        y = (q @ k.mT / 8).softmax(-1) @ v
        found: Tensor = self.out(y.transpose(1, 2).flatten(2))
        return found


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.attention = Attention()
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.norm1(x))
        return x + self.down(F.gelu(self.up(self.norm2(x))))


class Transformer(Planned):
    """With a head that is larger than everything else."""

    def __init__(self, depth: int = 3, vocabulary: int = 16_000) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(Block() for _ in range(depth))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, vocabulary, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        scores: Tensor = self.head(self.norm(x))
        return scores


class LanguageModel(Transformer):
    """Looks its input up, and returns its loss."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(16_000, WIDTH)

    def forward(self, tokens: Tensor) -> Tensor:
        scores = super().forward(self.embed(tokens)).float()
        return F.cross_entropy(scores.flatten(0, 1), tokens.flatten())

    def example_inputs(self) -> Tensor:
        return torch.randint(16_000, (BATCH, TOKENS))


class Wide(Planned):
    """Almost no activations: parameters, gradients and their buffers decide."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(2048, 2048) for _ in range(6))

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = torch.tanh(block(x))
        return x

    def example_inputs(self) -> Tensor:
        return torch.randn(4, 2048)


class Images(Planned):
    """Convolutions, whose first activations are the largest."""

    def __init__(self) -> None:
        super().__init__()
        sizes = [3, 64, 128, 256, 512]
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Conv2d(a, b, 3, 2, 1), nn.ReLU(), nn.Conv2d(b, b, 3, 1, 1), nn.ReLU())
            for a, b in pairwise(sizes)
        )
        self.head = nn.Linear(512, 10)

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        scores: Tensor = self.head(x.mean((2, 3)))
        return scores

    def example_inputs(self) -> Tensor:
        return torch.randn(16, 3, 128, 128)


class Nested(Planned):
    """Units in units."""

    def __init__(self) -> None:
        super().__init__()
        self.start = nn.Linear(WIDTH, WIDTH)
        self.inner = Transformer(2, WIDTH)
        self.end = nn.Linear(WIDTH, 4000)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.end(self.inner(self.start(x)))
        return scores


class Encoder(Planned):
    """Torch's own layers, whose attention is a function within functions."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, dropout=0.0, batch_first=True) for _ in range(3)
        )

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        return x
