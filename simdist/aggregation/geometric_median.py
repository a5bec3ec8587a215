"""Geometric median, or RFA (Pillutla et al., arXiv 1912.13445; card 7.1): by a few steps of smoothed Weiszfeld."""

from __future__ import annotations

import torch

from simdist.aggregation.aggregation import Tensors, compressions
from simdist.aggregation.gathered_gradients import Comparing, Members
from simdist.aggregation.robust import only_finite
from simdist.settings import PositiveFloat, PositiveInt


@compressions.register("geometric_median")
class GeometricMedian(Comparing):
    """Geometric median (RFA, arXiv 1912.13445): the point with the smallest sum of distances to all gradients.

    Smoothed Weiszfeld steps from zero: ``z <- sum b_i x_i / sum b_i`` with ``b_i = 1 / max(smoothing, |z - x_i|)``.
    Bears wrong gradients of fewer than half of the members. Sent per worker, n members: ``(n - 1) d b`` bytes; with F
    shards ``2 ring(F) n`` statistics an iteration as well.

    Attributes:
        iterations: steps towards it.
        smoothing: nu, the distance below which a member weighs no more.
    """

    name: str = "geometric_median"
    iterations: PositiveInt = 3
    smoothing: PositiveFloat = 0.1

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        point: Tensors = {name: torch.zeros_like(x.select(-2, 0)) for name, x in members.gradients.items()}
        for _ in range(self.iterations):
            weights = only_finite(1 / (await members.distances(point)).clamp(min=self.smoothing))
            point = await members.mixed(weights / weights.sum(-1, keepdim=True))
        return point
