"""Krum (Blanchard et al., arXiv 1703.02757; card 7.1): the gradient in the thick of the others."""

from __future__ import annotations

import torch

from simdist.aggregation.aggregation import Tensors, compressions
from simdist.aggregation.gathered_gradients import Comparing, Members
from simdist.aggregation.robust import Outvoting
from simdist.errors import InputError
from simdist.settings import PositiveInt


@compressions.register("krum")
class Krum(Outvoting, Comparing):
    """Krum (arXiv 1703.02757): the one gradient that is nearest to its n - f - 2 nearest others, by squared distances.

    Defined for ``n >= 2f + 3``. With ``best`` above 1 it is multi-Krum, the mean of so many. Sent per worker:
    ``(n - 1) d b`` bytes; with F shards ``2 ring(F) n^2`` statistics as well.

    Attributes:
        best: m, the number of gradients that are averaged; ``n - f`` at most.
    """

    name: str = "krum"
    best: PositiveInt = 1

    @staticmethod
    def bears(members: int) -> int:
        return max(0, (members - 3) // 2)

    def check_members(self, members: int) -> None:
        super().check_members(members)
        if self.best > (most := members - self.wrong(members)):
            raise InputError(
                f"best: got {self.best} for {members} members; expected at most {most}, which may be right"
            )

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        near = max(1, members.count - self.wrong(members.count) - 2)
        # first of all comes a member's distance to itself
        scores = (await members.between()).sort(-1).values.narrow(-1, 1, near).sum(-1)
        best = scores.sort(dim=-1, stable=True).indices.narrow(-1, 0, self.best)
        return await members.mixed(torch.zeros_like(scores).scatter(-1, best, 1 / self.best))
