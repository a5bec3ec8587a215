"""Geometric median, or RFA (Pillutla et al., arXiv 1912.13445), by smoothed Weiszfeld iteration."""

from __future__ import annotations

import torch

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.training.aggregation.aggregation import Tensors, compressions
from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator, Members
from simdist._src.training.aggregation.robust import zero_non_finite


@compressions.register("geometric_median")
class GeometricMedian(FullGradientAggregator):
    """Geometric median (RFA): the point that minimizes the sum of distances to all gradients (arXiv 1912.13445).

    Runs smoothed Weiszfeld iterations on the ranks' gradients x_i, from z = 0: ``z <- sum w_i x_i / sum w_i`` with
    ``w_i = 1 / max(smoothing, |z - x_i|)``. Tolerates corrupted gradients from fewer than half of the ranks.

    It compares whole gradients after the backward pass, and works only under ``compression.replicas``.

    Bytes: With n ranks and d elements of b bytes, each worker sends ``(n - 1) d b`` bytes. With F shards, each
    iteration also all-reduces n scalars over the shards.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).

    Attributes:
        iterations: number of Weiszfeld iterations.
        smoothing: lower bound nu on the distances, which caps the weight of any one rank.
    """

    name: str = "geometric_median"
    iterations: PositiveInt = 3
    smoothing: PositiveFloat = 0.1

    def count_tolerated(self, members: int) -> int:
        return (members - 1) // 2

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        point: Tensors = {name: torch.zeros_like(x.select(-2, 0)) for name, x in members.gradients.items()}
        for _ in range(self.iterations):
            weights = zero_non_finite(1 / (await members.distances(point)).clamp(min=self.smoothing))
            point = await members.mixed(weights / weights.sum(-1, keepdim=True))
        return point
