"""Base class and helpers for robust aggregation methods that compare the full-model gradients of all ranks."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.compute_types import OpClass
from simdist._src.training.aggregation.aggregation import ReductionContexts, Tensors
from simdist._src.training.aggregation.robust import RobustAggregator
from simdist._src.worker.exchange import total
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.purity_checks import check_purity


@dataclass(frozen=True)
class Members:
    """The all-gathered gradients of every rank on a mesh axis.

    Distances span all parameters and shards. They are computed in float64, because the squares can overflow narrower
    dtypes.

    Attributes:
        gradients: flattened gradients ``[..., ranks, length]``, keyed by parameter name.
        worker: worker handle used to sum partial distances over shards and to record compute; None outside a run.
        numbers: total number of elements in one rank's gradients.
        method: name of the aggregation method, used as the compute label.
    """

    gradients: Mapping[str, Tensor]
    worker: Worker | None
    numbers: int
    method: str

    @classmethod
    async def gathered(cls, gradients: Tensors, links: ReductionContexts, method: str) -> Members:
        """All-gather the gradients of all n ranks; each sends ``n - 1`` times the size of its own."""
        sent = [links[name].axis.all_gather(links[name].flat(x).unsqueeze(-2), -2) for name, x in gradients.items()]
        all_gradients = dict(zip(gradients, await together(*sent), strict=True))
        link = next(iter(links.values()))
        worker = link.worker.labelled(link.axis.label.purpose, "distances", "statistics")
        return cls(all_gradients, worker, sum(each.numel for each in links.values()), method)

    @property
    def count(self) -> int:
        return next(iter(self.gradients.values())).shape[-2]

    async def distances(self, point: Tensors) -> Tensor:
        """Return each rank's Euclidean distance to ``point``, ``[..., ranks]``; non-finite if its gradient is.

        Args:
            point: tensors ``[..., length]``, keyed by parameter name.
        """
        squares = [
            (x.double() - point[name].double().unsqueeze(-2)).square().sum(-1) for name, x in self.gradients.items()
        ]
        await self.record_pass(3.0, 1)
        return (await self._sum_over_model(squares)).sqrt()

    async def between(self) -> Tensor:
        """Return the pairwise squared distances ``[..., ranks, ranks]``, with NaN replaced by infinity."""
        squares: list[Tensor] = []
        for x in self.gradients.values():
            wide = x.double()
            rows = [(wide - wide.narrow(-2, i, 1)).square().sum(-1) for i in range(self.count)]
            squares.append(torch.stack(rows, -2))
        # Record this as a matmul, since an efficient implementation would use the Gram matrix.
        await self.record_pass(2.0 * self.count, 1, "products")
        return (await self._sum_over_model(squares)).nan_to_num(nan=torch.inf, posinf=torch.inf)

    async def _sum_over_model(self, by_parameter: list[Tensor]) -> Tensor:
        local = sum(by_parameter[1:], by_parameter[0])
        whole: Tensor = local if self.worker is None else await self.worker.mesh.shards.sum(local)
        return whole

    async def mixed(self, weights: Tensor) -> dict[str, Tensor]:
        """Return the weighted sum of the ranks' gradients, ``[..., length]`` per parameter.

        Args:
            weights: ``[..., ranks]``. Gradients with zero weight are ignored, even if they are not finite.
        """
        await self.record_pass(2.0, 1)
        each = weights.unsqueeze(-1)
        return {name: total(torch.where(each == 0, 0, x * each.to(x.dtype))) for name, x in self.gradients.items()}

    async def average_groups(self, groups: Tensor) -> dict[str, Tensor]:
        """Return the mean gradient of each group of ranks, ``[..., groups, length]`` per parameter.

        Args:
            groups: ranks ``[..., groups, size]``, which are summed in this order.
        """
        await self.record_pass(2.0 * groups.shape[-2], 1)
        means = {}
        for name, x in self.gradients.items():
            rows = (x.take_along_dim(ranks, -2) for ranks in groups.split(1, -1))
            means[name] = reduce(torch.add, rows) / groups.shape[-1]
        return means

    async def record_pass(self, operations: float, kernels: int, work: OpClass = "elementwise") -> None:
        """Declare a pass over all gradients, at ``operations`` FLOPs per element. A schedule's are not counted."""
        if self.worker is None:
            return
        numbers = self.count * self.numbers
        size = next(iter(self.gradients.values())).dtype.itemsize
        await self.worker.compute(
            operations * numbers,
            self.method,
            memory_bytes=float(numbers * size),
            work=work,
            kernels=kernels,
            numbers=self.numbers,
        )


class FullGradientAggregator(RobustAggregator):
    """Base class for robust methods in which every worker gathers and compares all ranks' full-model gradients."""

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)
    whole: ClassVar[bool] = True

    async def agreed(self, gradients: Tensors, last: Tensors, links: ReductionContexts) -> dict[str, Tensor]:
        members = await Members.gathered(gradients, links, self.name)
        last = {name: links[name].flat(x) for name, x in last.items()} if self.keeps_last else {}
        with check_purity(f"compression {self.name!r}", members.gradients, "the members' gradients"):
            aggregate = await self.chosen(members, last)
        return {name: links[name].shaped(x) for name, x in aggregate.items()}

    @abstractmethod
    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        """Combine all ranks' gradients into one, a flat ``[..., length]`` tensor per parameter name.

        Args:
            last: the previous step's aggregate (initially zeros); empty unless the class sets :attr:`follows` to keep
                it.
        """
