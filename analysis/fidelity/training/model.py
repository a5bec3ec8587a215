"""A 1.1M-parameter byte-level GPT in plain PyTorch, used by both the real and the simulated runs."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention
from torch.utils.data import TensorDataset

VOCABULARY = 256
WIDTH = 128
HEADS = 4
DEPTH = 5
CONTEXT = 32
#: Sequences per worker and step, kept small so that steps are network-bound.
BATCH = 2


class Block(nn.Module):
    """A pre-norm transformer block with causal attention; one FSDP unit."""

    def __init__(self) -> None:
        super().__init__()
        self.norm_attention = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.norm_hidden = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, 4 * WIDTH)
        self.down = nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.norm_attention(x)).unflatten(-1, (3 * HEADS, -1)).transpose(-3, -2).chunk(3, -3)
        mixed = scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(-3, -2).flatten(-2))
        output: Tensor = x + self.down(gelu(self.up(self.norm_hidden(x))))
        return output


class ByteGPT(nn.Module):
    """Maps bytes ``[batch, CONTEXT]`` to next-byte logits ``[batch, CONTEXT, VOCABULARY]``."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.position = nn.Parameter(0.02 * torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(Block() for _ in range(DEPTH))
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, text: Tensor) -> Tensor:
        x = self.embedding(text) + self.position
        for block in self.blocks:
            x = block(x)
        scores: Tensor = self.head(self.norm(x))
        return scores


def loss(scores: Tensor, following: Tensor) -> Tensor:
    """Mean cross-entropy per byte."""
    return cross_entropy(scores.flatten(0, 1), following.flatten())


def make_data() -> TensorDataset:
    """Return random bytes, since the content does not affect step time."""
    text = torch.randint(VOCABULARY, (256, CONTEXT + 1))
    return TensorDataset(text[:, :-1], text[:, 1:])
