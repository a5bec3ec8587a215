"""A vision transformer with stochastic depth, which drops whole branches per example."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset

DIM, DEPTH, HEADS, PATCH, SIZE, CLASSES = 32, 2, 4, 4, 16, 10
PLACES = (SIZE // PATCH) ** 2


class DropPath(nn.Module):
    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate

    def forward(self, x: Tensor) -> Tensor:
        if not self.training or self.rate == 0:
            return x
        keep = torch.rand(x.shape[0], *[1] * (x.ndim - 1), device=x.device) >= self.rate
        return x * keep / (1 - self.rate)


class Block(nn.Module):
    def __init__(self, rate: float, dim: int = DIM, heads: int = HEADS) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(dim), nn.LayerNorm(dim)
        self.attn = nn.MultiheadAttention(dim, heads, dropout=0.1, batch_first=True)
        self.mlp = nn.Sequential(nn.Linear(dim, 4 * dim), nn.GELU(), nn.Dropout(0.1), nn.Linear(4 * dim, dim))
        self.drop_path = DropPath(rate)

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm1(x)
        x = x + self.drop_path(self.attn(y, y, y, need_weights=False)[0])
        out: Tensor = x + self.drop_path(self.mlp(self.norm2(x)))
        return out


class ViT(nn.Module):
    def __init__(
        self, dim: int = DIM, depth: int = DEPTH, heads: int = HEADS, patch: int = PATCH, places: int = PLACES
    ) -> None:
        super().__init__()
        self.patch_embed = nn.Conv2d(3, dim, patch, patch)
        self.cls_token = nn.Parameter(torch.zeros(1, 1, dim))
        self.pos_embed = nn.Parameter(0.02 * torch.randn(1, places + 1, dim))
        self.blocks = nn.ModuleList(Block(0.3 * i / (depth - 1), dim, heads) for i in range(depth))
        self.norm = nn.LayerNorm(dim)
        self.head = nn.Linear(dim, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        x = self.patch_embed(x).flatten(2).transpose(1, 2)
        x = torch.cat([self.cls_token.expand(x.shape[0], -1, -1), x], dim=1) + self.pos_embed
        for block in self.blocks:
            x = block(x)
        scores: Tensor = self.head(self.norm(x)[:, 0])
        return scores

    def example_inputs(self) -> Tensor:
        return torch.zeros(4, 3, SIZE, SIZE)


def model() -> nn.Module:
    return ViT()


def loss(scores: Tensor, classes: Tensor) -> Tensor:
    return F.cross_entropy(scores, classes, label_smoothing=0.1)


class Flipped(Dataset[dict[str, Tensor]]):
    """Images that are randomly flipped on access and returned as dicts."""

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images, self.labels = images, labels

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, i: int) -> dict[str, Tensor]:
        x = self.images[i]
        return {"x": x.flip(-1) if torch.rand(()) < 0.5 else x, "label": self.labels[i]}


def data() -> Dataset[dict[str, Tensor]]:
    return Flipped(torch.randn(160, 3, SIZE, SIZE), torch.randint(0, CLASSES, (160,)))


def forward_flops(batch: int) -> int:
    tokens = PLACES + 1
    block = 2 * tokens * DIM * (4 * DIM + 8 * DIM) + 4 * tokens * tokens * DIM
    return batch * (2 * PLACES * DIM * 3 * PATCH * PATCH + DEPTH * block + 2 * DIM * CLASSES)
