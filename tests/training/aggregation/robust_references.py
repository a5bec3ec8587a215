"""Dense reference implementations of robust aggregators, on gradients of shape ``[ranks, elements]``."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

Judge = Callable[[Tensor, Tensor], Tensor]
"""``judge(gradients, last)``: what stands for their mean, given what did in the step before."""

#: Seven vectors, one of them an outlier, whose nearest neighbors are not tied.
UNTIED = torch.tensor(
    [[((7 * i * i + 3 * j * j * i + 5 * j + i) % 23) / 8 - 1.3 + 0.01 * i * j for j in range(4)] for i in range(7)],
    dtype=torch.float64,
) * torch.tensor([1, 1, 1, 1, 1, 10, 1]).unsqueeze(-1)


def mix_neighbors(x: Tensor, f: int) -> Tensor:
    return torch.stack([x[(x - own).norm(dim=-1).argsort()[: len(x) - f]].mean(0) for own in x])


def median(x: Tensor) -> Tensor:
    return x.quantile(0.5, dim=0)


def trimmed_mean(x: Tensor, f: int) -> Tensor:
    columns = [sorted(column.tolist())[f : len(column) - f] for column in x.T]
    return torch.tensor([sum(kept) / len(kept) for kept in columns], dtype=x.dtype)


def mean_around_median(x: Tensor, f: int) -> Tensor:
    middle = median(x)
    columns = [
        sorted(column.tolist(), key=lambda value, centre=centre: abs(value - centre))[: len(column) - f]
        for column, centre in zip(x.T, middle.tolist(), strict=True)
    ]
    return torch.tensor([sum(kept) / len(kept) for kept in columns], dtype=x.dtype)


def krum(x: Tensor, f: int, best: int = 1) -> Tensor:
    scores = []
    for i, own in enumerate(x):
        apart = sorted(float((own - other).square().sum()) for j, other in enumerate(x) if j != i)
        scores.append(sum(apart[: max(1, len(x) - f - 2)]))
    order = sorted(range(len(x)), key=scores.__getitem__)
    return x[order[:best]].mean(0)


def geometric_median(x: Tensor, smoothing: float, iterations: int) -> Tensor:
    z = torch.zeros_like(x[0])
    for _ in range(iterations):
        weights = [1 / max(smoothing, float((z - own).norm())) for own in x]
        z = sum(weight * own for weight, own in zip(weights, x, strict=True)) / sum(weights)
    return z


def centred_clipping(x: Tensor, last: Tensor, radius: float, iterations: int) -> Tensor:
    v = last
    for _ in range(iterations):
        v = v + sum((own - v) * min(1.0, radius / float((own - v).norm())) for own in x) / len(x)
    return v
