"""Robust rules that look at each number of a gradient by itself (Yin et al., arXiv 1803.01498; card 7.1)."""

from __future__ import annotations

from abc import abstractmethod

import torch
from torch import Tensor

from simdist.aggregation.aggregation import Links, Tensors, compressions
from simdist.aggregation.context import Link
from simdist.aggregation.robust import Outvoting, Robust
from simdist.exchange import average, cut, uncut
from simdist.program import together


class Coordinatewise(Robust):
    """Numbers are judged by those who own a slice of them, as in an all-reduce, and with its bytes."""

    async def agreed(self, gradients: Tensors, last: Tensors, links: Links) -> dict[str, Tensor]:
        found = await together(*(self._of_one(x, links[name]) for name, x in gradients.items()))
        return dict(zip(gradients, found, strict=True))

    async def _of_one(self, x: Tensor, link: Link) -> Tensor:
        flat, members = link.flat(x), link.axis.size
        slices = flat if link.scatter else cut(flat, members)
        arrived = await link.axis.all_to_all(slices, split_dim=-2, concat_dim=-2)
        # n numbers are sorted for each of the slice: n log n comparisons, of numbers read once
        steps = (members - 1).bit_length()
        await link.compute(self.name, float(arrived.shape[-1] * members * steps), link.numel * x.dtype.itemsize, 1)
        # infinities and NaN are at the ends, with the largest
        found = self.middle(arrived.sort(-2).values)
        if link.scatter:
            return link.shaped(found)
        whole = await link.axis.all_gather(found.unsqueeze(-2), -2, part="agreed")
        return link.shaped(uncut(whole, flat.shape[-1]))

    @abstractmethod
    def middle(self, ordered: Tensor) -> Tensor:
        """Return ``[..., length]`` of the members' numbers ``[..., members, length]``, smallest first."""


def trimmed(ordered: Tensor, wrong: int) -> Tensor:
    """Return the mean of all but the smallest and largest ``wrong`` of ``[..., members, length]``."""
    return average(ordered.narrow(-2, wrong, ordered.shape[-2] - 2 * wrong))


@compressions.register("median")
class Median(Coordinatewise):
    """Coordinate-wise median (arXiv 1803.01498): bears wrong gradients of fewer than half of the members.

    Sent per worker, n members: ``2 ring(n) d b`` bytes over replicas, as an all-reduce; half of that over shards.
    """

    name: str = "median"

    def middle(self, ordered: Tensor) -> Tensor:
        return trimmed(ordered, (ordered.shape[-2] - 1) // 2)


@compressions.register("trimmed_mean")
class TrimmedMean(Outvoting, Coordinatewise):
    """Coordinate-wise trimmed mean (arXiv 1803.01498): without the f smallest and the f largest of each number.

    Bears ``f < n/2``; with the most that it bears it is the median. Bytes as ``median``.
    """

    name: str = "trimmed_mean"

    @staticmethod
    def bears(members: int) -> int:
        return (members - 1) // 2

    def middle(self, ordered: Tensor) -> Tensor:
        return trimmed(ordered, self.wrong(ordered.shape[-2]))


@compressions.register("mean_around_median")
class MeanAroundMedian(Outvoting, Coordinatewise):
    """Mean around the median (Meamed, arXiv 1802.10116): of the n - f numbers that are nearest to the median.

    Bears ``f < n/2``. Bytes as ``median``.
    """

    name: str = "mean_around_median"

    @staticmethod
    def bears(members: int) -> int:
        return (members - 1) // 2

    def middle(self, ordered: Tensor) -> Tensor:
        members = ordered.shape[-2]
        median = trimmed(ordered, (members - 1) // 2).unsqueeze(-2)
        away = (ordered - median).abs().nan_to_num(nan=torch.inf)
        nearest = away.sort(dim=-2, stable=True).indices.narrow(-2, 0, members - self.wrong(members))
        return average(ordered.gather(-2, nearest))
