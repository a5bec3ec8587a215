"""Centred clipping (Karimireddy et al., arXiv 2012.10333; card 7.1): nobody draws far from what was agreed on last."""

from __future__ import annotations

from typing import ClassVar

from simdist.aggregation.aggregation import Tensors, compressions
from simdist.aggregation.gathered_gradients import Comparing, Members
from simdist.aggregation.robust import only_finite
from simdist.settings import PositiveFloat, PositiveInt


@compressions.register("centred_clipping")
class CentredClipping(Comparing):
    """Centred clipping (arXiv 2012.10333): the mean of what members would change, each change clipped.

    ``v <- v + mean (x_i - v) min(1, radius / |x_i - v|)``, from the v of the step before, at first zero.
    Sent per worker, n members: ``(n - 1) d b`` bytes; with F shards ``2 ring(F) n`` statistics an iteration as well.

    Attributes:
        radius: tau, how far one member may draw, in the gradient's unit.
        iterations: L.
    """

    name: str = "centred_clipping"
    radius: PositiveFloat = 5.0
    iterations: PositiveInt = 3

    follows: ClassVar[bool] = True

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        centre = last
        for _ in range(self.iterations):
            draws = only_finite((self.radius / await members.distances(centre)).clamp(max=1)) / members.count
            drawn, stays = await members.mixed(draws), (1 - draws.sum(-1, keepdim=True))
            centre = {name: stays.to(x.dtype) * centre[name] + x for name, x in drawn.items()}
        return centre
