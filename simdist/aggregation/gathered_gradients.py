"""The gradients of the whole model, of all members of an axis, as robust rules compare them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist.aggregation.aggregation import Links, Tensors
from simdist.aggregation.robust import Robust
from simdist.compute_types import Work
from simdist.exchange import total
from simdist.program import Worker, together
from simdist.program.purity_checks import pure


@dataclass(frozen=True)
class Members:
    """What all members have handed in, as one worker (or a cohort) holds it.

    Distances are over all parameters and shards, and in float64, as squares leave the range of narrower numbers.

    Attributes:
        gradients: by parameter, flat ``[..., members, length]``.
        worker: labelled for what concerns the whole model.
        numbers: in one member's gradients.
        method: the rule, for people.
    """

    gradients: Mapping[str, Tensor]
    worker: Worker
    numbers: int
    method: str

    @classmethod
    async def gathered(cls, gradients: Tensors, links: Links, method: str) -> Members:
        """Let everybody have everybody's gradients: ``(n - 1) d b`` bytes sent by each."""
        sent = [links[name].axis.all_gather(links[name].flat(x).unsqueeze(-2), -2) for name, x in gradients.items()]
        found = dict(zip(gradients, await together(*sent), strict=True))
        link = next(iter(links.values()))
        worker = link.worker.labelled(link.axis.label.purpose, "distances", "statistics")
        return cls(found, worker, sum(each.numel for each in links.values()), method)

    @property
    def count(self) -> int:
        return next(iter(self.gradients.values())).shape[-2]

    async def distances(self, point: Tensors) -> Tensor:
        """Return how far every member is from a point, ``[..., members]``; NaN or infinite if its gradient is.

        Args:
            point: by parameter ``[..., length]``.
        """
        squares = [
            (x.double() - point[name].double().unsqueeze(-2)).square().sum(-1) for name, x in self.gradients.items()
        ]
        await self._compute(3.0, 1)
        whole: Tensor = await self.worker.mesh.shards.sum(sum(squares[1:], squares[0]))
        return whole.sqrt()

    async def between(self) -> Tensor:
        """Return the squared distances between members, ``[..., members, members]``; infinite where they are none."""
        squares: list[Tensor] = []
        for x in self.gradients.values():
            wide = x.double()
            each = [(wide - wide.narrow(-2, i, 1)).square().sum(-1) for i in range(self.count)]
            squares.append(torch.stack(each, -2))
        # a good implementation takes them from the products of all pairs
        await self._compute(2.0 * self.count, 1, "products")
        whole: Tensor = await self.worker.mesh.shards.sum(sum(squares[1:], squares[0]))
        return whole.nan_to_num(nan=torch.inf, posinf=torch.inf)

    async def mixed(self, weights: Tensor) -> dict[str, Tensor]:
        """Return the sum of the members' gradients by weight, ``[..., length]`` each.

        Args:
            weights: ``[..., members]``; who has none is not looked at, and may be no number.
        """
        await self._compute(2.0, 1)
        each = weights.unsqueeze(-1)
        return {name: total(torch.where(each == 0, 0, x * each.to(x.dtype))) for name, x in self.gradients.items()}

    async def _compute(self, operations: float, kernels: int, work: Work = "elementwise") -> None:
        """Let the worker pass once over all gradients, with so many operations for each number."""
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


class Comparing(Robust):
    """A robust rule that compares the members' gradients of the whole model; each worker has them all, and decides."""

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)
    whole: ClassVar[bool] = True

    async def agreed(self, gradients: Tensors, last: Tensors, links: Links) -> dict[str, Tensor]:
        members = await Members.gathered(gradients, links, self.name)
        last = {name: links[name].flat(x) for name, x in last.items()} if self.follows else {}
        with pure(f"compression {self.name!r}", members.gradients, "the members' gradients"):
            found = await self.chosen(members, last)
        return {name: links[name].shaped(x) for name, x in found.items()}

    @abstractmethod
    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        """Return what stands for the mean gradient, by parameter ``[..., length]``.

        Args:
            last: the same of the step before, at first zeros; nothing unless the rule :attr:`follows`.
        """
