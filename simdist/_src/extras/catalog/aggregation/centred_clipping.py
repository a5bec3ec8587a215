"""Centered clipping (Karimireddy et al., arXiv 2012.10333), a robust aggregation method."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.training.aggregation.aggregation import Tensors, compressions
from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator, Members
from simdist._src.training.aggregation.robust import zero_non_finite


@compressions.register("centred_clipping")
class CentredClipping(FullGradientAggregator):
    """Centered clipping: averages gradients after clipping their distance to the last aggregate (arXiv 2012.10333).

    ``v <- v + mean (x_i - v) min(1, radius / |x_i - v|)``, where x_i is rank i's gradient and the aggregate v starts
    from the previous step's (initially zero). One of n ranks can move it by at most ``radius / n`` per iteration.

    It compares whole gradients after the backward pass, and works only under ``compression.replicas``.

    Bytes: With n ranks and d elements of b bytes, each worker sends ``(n - 1) d b`` bytes. With F shards, each
    iteration also all-reduces n scalars over the shards.

    Deviations: byzfl defaults to a radius of 100 and one iteration.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).

    Attributes:
        radius: clipping radius tau, in the units of the gradient.
        iterations: number of clipping iterations per step (L in the paper).
    """

    name: str = "centred_clipping"
    radius: PositiveFloat = 5.0
    iterations: PositiveInt = 3

    follows: ClassVar[bool] = True

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        center = last
        for _ in range(self.iterations):
            weights = zero_non_finite((self.radius / await members.distances(center)).clamp(max=1)) / members.count
            weighted, center_weight = await members.mixed(weights), (1 - weights.sum(-1, keepdim=True))
            center = {name: center_weight.to(x.dtype) * center[name] + x for name, x in weighted.items()}
        return center
