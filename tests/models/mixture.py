"""A mixture of experts with stacked weights, top-2 routing and a load-balancing loss."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

DIM, HIDDEN, EXPERTS, CHOSEN, CLASSES, TOKENS = 16, 24, 4, 2, 7, 6


class Experts(nn.Module):
    """Every expert processes every token, and the router weights their outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(DIM)
        self.router = nn.Linear(DIM, EXPERTS, bias=False)
        self.up = nn.Parameter(torch.randn(EXPERTS, DIM, HIDDEN) / DIM**0.5)
        self.down = nn.Parameter(torch.randn(EXPERTS, HIDDEN, DIM) / HIDDEN**0.5)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        y = self.norm(x).flatten(0, 1)
        odds = self.router(y).softmax(-1)
        best = odds.topk(CHOSEN, -1)
        weights = torch.zeros_like(odds).scatter(-1, best.indices, best.values)
        inner = F.relu(torch.bmm(y.expand(EXPERTS, -1, -1), self.up))
        found = (torch.bmm(inner, self.down) * weights.mT.unsqueeze(-1)).sum(0)
        # Switch Transformer's balance loss (arXiv 2101.03961): it looks across all tokens of a batch
        share = F.one_hot(best.indices[:, 0], EXPERTS).to(odds.dtype).mean(0)
        return x + found.view_as(x), EXPERTS * (share * odds.mean(0)).sum()


class Mixture(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(CLASSES, DIM)
        self.layers = nn.ModuleList(Experts() for _ in range(2))
        self.head = nn.Linear(DIM, CLASSES)

    def forward(self, tokens: Tensor, targets: Tensor) -> dict[str, Tensor]:
        x, balance = self.embed(tokens), torch.zeros((), dtype=self.embed.weight.dtype, device=tokens.device)
        for layer in self.layers:
            x, uneven = layer(x)
            balance = balance + uneven
        scores = self.head(x)
        loss = F.cross_entropy(scores.flatten(0, 1), targets.flatten()) + 0.01 * balance
        return {"scores": scores, "loss": loss}

    def example_inputs(self) -> tuple[Tensor, Tensor]:
        return torch.zeros(4, TOKENS, dtype=torch.long), torch.zeros(4, TOKENS, dtype=torch.long)


def model() -> nn.Module:
    return Mixture()


def data() -> TensorDataset:
    tokens = torch.randint(0, CLASSES, (200, TOKENS))
    return TensorDataset(tokens, (tokens + 1) % CLASSES)


def forward_flops(batch: int) -> int:
    layer = 2 * DIM * EXPERTS + EXPERTS * 2 * 2 * DIM * HIDDEN
    return batch * TOKENS * (2 * layer + 2 * DIM * CLASSES)
