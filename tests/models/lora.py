"""A transformer with frozen weight matrices and trainable low-rank adapters (LoRA)."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

DIM, RANK, HEADS, DEPTH, VOCABULARY, TIME = 16, 2, 2, 2, 11, 8


class Lora(nn.Module):
    """``W x + B A x``, of which A and B are trained."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base.requires_grad_(False)
        self.a = nn.Linear(base.in_features, RANK, bias=False)
        self.b = nn.Linear(RANK, base.out_features, bias=False)
        nn.init.normal_(self.b.weight, std=0.1)
        self.dropout = nn.Dropout(0.05)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.base(x) + self.b(self.a(self.dropout(x)))
        return out


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(DIM), nn.LayerNorm(DIM)
        self.q, self.k, self.v, self.o = (nn.Linear(DIM, DIM, bias=False) for _ in range(4))
        self.up, self.down = nn.Linear(DIM, 2 * DIM), nn.Linear(2 * DIM, DIM)

    def forward(self, x: Tensor) -> Tensor:
        b, t, _ = x.shape
        y = self.norm1(x)
        q, k, v = (f(y).view(b, t, HEADS, -1).transpose(1, 2) for f in (self.q, self.k, self.v))
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.o(y.transpose(1, 2).reshape(b, t, DIM))
        out: Tensor = x + self.down(F.gelu(self.up(self.norm2(x))))
        return out


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, DIM)
        self.layers = nn.ModuleList(Layer() for _ in range(DEPTH))
        self.head = nn.Linear(DIM, VOCABULARY, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        scores: Tensor = self.head(x)
        return scores

    def example_inputs(self) -> Tensor:
        return torch.zeros(4, TIME, dtype=torch.long)


def model() -> nn.Module:
    net = Transformer().requires_grad_(False)
    for layer in net.layers:
        for name in ("q", "v"):
            setattr(layer, name, Lora(getattr(layer, name)))
    return net


def loss(scores: Tensor, targets: Tensor) -> Tensor:
    """Ignore targets of -100, which pad sequences of different lengths."""
    return F.cross_entropy(scores.flatten(0, 1), targets.flatten(), ignore_index=-100)


def data() -> TensorDataset:
    tokens = torch.randint(0, VOCABULARY, (200, TIME + 1))
    inputs, targets = tokens[:, :-1], tokens[:, 1:].clone()
    lengths = torch.randint(1, TIME + 1, (200, 1))
    targets[torch.arange(TIME) >= lengths] = -100
    return TensorDataset(inputs, targets)


def forward_flops(batch: int) -> int:
    adapters = 2 * 2 * 2 * DIM * RANK
    layer = 2 * (4 * DIM * DIM + 4 * DIM * DIM) + adapters
    return batch * (DEPTH * (TIME * layer + 4 * TIME * TIME * DIM) + 2 * TIME * DIM * VOCABULARY)
