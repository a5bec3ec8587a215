"""Krum (Blanchard et al., arXiv 1703.02757), a robust aggregation method that selects a central gradient."""

from __future__ import annotations

import torch

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.training.aggregation.aggregation import Tensors, compressions
from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator, Members
from simdist._src.training.aggregation.robust import BoundedFaultAggregator


@compressions.register("krum")
class Krum(BoundedFaultAggregator, FullGradientAggregator):
    """Krum: selects the gradient closest to its n - f - 2 nearest neighbors in squared distance (arXiv 1703.02757).

    Requires ``n >= 2f + 3`` for n ranks, f of them faulty.

    It compares whole gradients after the backward pass, and works only under ``compression.replicas``.

    Bytes: With d elements of b bytes, each worker sends ``(n - 1) d b`` bytes. With F shards, n^2 scalars are also
    all-reduced over the shards.

    Deviations: None from the paper; byzfl sums one more distance.

    Checked against: A dense implementation that matches recorded outputs of byzfl 0.0.11
    (``tests/training/aggregation/test_robust.py``).

    Attributes:
        best: number of best-scoring gradients to average, at most ``n - f``. Values above 1 give Multi-Krum.
    """

    name: str = "krum"
    best: PositiveInt = 1

    @staticmethod
    def bears(members: int) -> int:
        return max(0, (members - 3) // 2)

    def check_members(self, members: int) -> None:
        super().check_members(members)
        if self.best > (honest := members - self.wrong(members)):
            raise InputError(
                f"best: got {self.best} for {members} ranks; expected at most {honest}, the number of honest ranks"
            )

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        neighbors = max(1, members.count - self.wrong(members.count) - 2)
        # Skip the smallest entry, which is each rank's distance to itself.
        scores = (await members.between()).sort(-1).values.narrow(-1, 1, neighbors).sum(-1)
        best = scores.sort(dim=-1, stable=True).indices.narrow(-1, 0, self.best)
        return await members.mixed(torch.zeros_like(scores).scatter(-1, best, 1 / self.best))
