"""Coordinate-wise robust aggregation: median, trimmed mean and mean around the median (arXiv 1803.01498)."""

from __future__ import annotations

from abc import abstractmethod

import torch
from torch import Tensor

from simdist._src.training.aggregation.aggregation import ReductionContexts, Tensors, compressions
from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.training.aggregation.gathered_gradients import Members
from simdist._src.training.aggregation.robust import BoundedFaultAggregator, RobustAggregator
from simdist._src.worker.exchange import average, cut, uncut
from simdist._src.worker.program import together


class CoordinatewiseAggregator(RobustAggregator):
    """Base class for robust methods that aggregate each element independently, such as the median.

    Each rank reduces one slice of the gradient, so the traffic equals that of an all-reduce.
    """

    async def agreed(self, gradients: Tensors, last: Tensors, links: ReductionContexts) -> dict[str, Tensor]:
        results = await together(*(self._aggregate_tensor(x, links[name]) for name, x in gradients.items()))
        return dict(zip(gradients, results, strict=True))

    async def _aggregate_tensor(self, x: Tensor, link: ReductionContext) -> Tensor:
        flat, members = link.flat(x), link.axis.size
        if link.axis.one_hop:
            arrived = await link.axis.all_gather(flat.unsqueeze(-2), -2)
        else:
            slices = flat if link.scatter else cut(flat, members)
            arrived = await link.axis.all_to_all(slices, split_dim=-2, concat_dim=-2)
        # Sorting moves infinities to the ends and treats NaN as the largest value.
        reduced = self.middle(arrived.sort(-2).values)
        if link.scatter or link.axis.one_hop:
            return link.shaped(reduced)
        whole = await link.axis.all_gather(reduced.unsqueeze(-2), -2, part="agreed")
        return link.shaped(uncut(whole, flat.shape[-1]))

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        """Combine gradients that have already been gathered, as :meth:`FullGradientAggregator.chosen` does."""
        await members.record_pass(float((members.count - 1).bit_length()), 1)
        return {name: self.middle(x.sort(-2).values) for name, x in members.gradients.items()}

    @abstractmethod
    def middle(self, ordered: Tensor) -> Tensor:
        """Reduce ``[..., ranks, length]``, sorted in ascending order over the ranks, to ``[..., length]``."""


def compute_trimmed_mean(ordered: Tensor, wrong: int) -> Tensor:
    """Average values sorted over the ranks, ``[..., ranks, length]``, without the ``wrong`` lowest and highest."""
    return average(ordered.narrow(-2, wrong, ordered.shape[-2] - 2 * wrong))


@compressions.register("median")
class Median(CoordinatewiseAggregator):
    """Coordinate-wise median: tolerates corrupted gradients from fewer than half of the ranks (arXiv 1803.01498).

    Bytes: With n ranks and d elements of b bytes, each worker sends ``2 (n-1)/n d b`` bytes over replicas, like an
    all-reduce, or half of that over shards.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).
    """

    name: str = "median"

    def count_tolerated(self, members: int) -> int:
        return (members - 1) // 2

    def middle(self, ordered: Tensor) -> Tensor:
        return compute_trimmed_mean(ordered, (ordered.shape[-2] - 1) // 2)


@compressions.register("trimmed_mean")
class TrimmedMean(BoundedFaultAggregator, CoordinatewiseAggregator):
    """Coordinate-wise trimmed mean: drops the f smallest and f largest values of each element (arXiv 1803.01498).

    Tolerates ``f < n/2`` faulty ranks out of n (f is the ``faulty`` setting); at the maximum f it equals the median.

    Bytes: As ``median``.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).
    """

    name: str = "trimmed_mean"

    def middle(self, ordered: Tensor) -> Tensor:
        return compute_trimmed_mean(ordered, self.wrong(ordered.shape[-2]))


@compressions.register("mean_around_median")
class MeanAroundMedian(BoundedFaultAggregator, CoordinatewiseAggregator):
    """Mean around the median (Meamed): averages the n - f values nearest to the median (arXiv 1802.10116).

    Applied per element. Tolerates ``f < n/2`` faulty ranks out of n (f is the ``faulty`` setting).

    Bytes: As ``median``.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).
    """

    name: str = "mean_around_median"

    def middle(self, ordered: Tensor) -> Tensor:
        members = ordered.shape[-2]
        median = compute_trimmed_mean(ordered, (members - 1) // 2).unsqueeze(-2)
        distances = (ordered - median).abs().nan_to_num(nan=torch.inf)
        nearest = distances.sort(dim=-2, stable=True).indices.narrow(-2, 0, members - self.wrong(members))
        return average(ordered.gather(-2, nearest))
