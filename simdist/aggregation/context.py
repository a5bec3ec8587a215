"""One gradient on its way over one axis: what every aggregation is handed beside its numbers."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor

from simdist.compute_types import NumberFormat, Work
from simdist.program import Axis, Worker


@dataclass(frozen=True)
class Link:
    """One tensor on its way over one axis, as one worker (or a cohort) sees it.

    Attributes:
        axis: the axis, labelled for the ledger.
        worker: the handle, labelled alike.
        name: the parameter.
        shape: this worker's rows of it, (rows, ...).
        scatter: whether each member wants only its own slice of the mean (``shards``) or all of it (``replicas``).
        step: the step, from 1.
        lr: the scheduled learning rate of the parameter's rule.
        real: which numbers of the gradient, as :meth:`flat` lays it out, are no padding; None: all.
    """

    axis: Axis
    worker: Worker
    name: str
    shape: tuple[int, ...]
    scatter: bool
    step: int = 0
    lr: float = 0.0
    real: Tensor | None = None

    @property
    def key(self) -> str:
        """What noise is drawn for (see :class:`simdist.exchange.Channel`, which this is)."""
        return f"compression/{self.axis.name}/{self.name}"

    @property
    def dims(self) -> int:
        """Dimensions of the gradient handed in, without worker axes; if scattered, members' slices stand in front."""
        return len(self.shape) + self.scatter

    @property
    def numel(self) -> int:
        """Numbers in one worker's gradient."""
        return prod(self.shape) * (self.axis.size if self.scatter else 1)

    async def compute(
        self,
        what: str,
        flops: float,
        memory_bytes: float,
        kernels: int,
        work: Work = "elementwise",
        format: NumberFormat = "",
    ) -> None:
        """Let the worker compress for a while, beyond what messages say of their encoding and decoding.

        Args:
            what: the method, for people.
            flops: operations.
            memory_bytes: read and written.
            kernels: launched.
            work: kind of arithmetic.
            format: of the factors of products.
        """
        await self.worker.compute(
            flops,
            what,
            memory_bytes=memory_bytes,
            work=work,
            format=format,
            kernels=kernels,
            numbers=self.numel,
        )

    async def passes(self, what: str, x: Tensor, count: float, kernels: int) -> None:
        """Let the worker read or write ``count`` tensors like its gradient ``x``, number by number."""
        await self.compute(what, count * self.numel, count * self.numel * x.dtype.itemsize, kernels)

    def flat(self, x: Tensor) -> Tensor:
        """Return the gradient as messages: ``[..., length]``, or ``[..., members, length]`` if scattered."""
        return x.flatten(-len(self.shape))

    def shaped(self, flat: Tensor) -> Tensor:
        """Return messages ``[..., length]`` as rows ``[..., *shape]``."""
        shaped: Tensor = flat.unflatten(-1, self.shape)
        return shaped

    def clean(self, flat: Tensor) -> Tensor:
        """Return messages laid out as :meth:`flat` does, with zeros where the gradient is padding.

        Codecs without a zero (signs), and those that mix numbers (a truncated cosine transform), make something of
        padding; in a memory it would be sent again and again, and count in scales.
        """
        return flat if self.real is None else torch.where(self.real, flat, 0)

    def clean_mean(self, flat: Tensor) -> Tensor:
        """Return what this member gets, ``[..., length]``, with zeros where it is padding."""
        if self.real is None:
            return flat
        mine = self.axis.share(self.real, -2).squeeze(-2) if self.scatter else self.real
        return torch.where(mine, flat, 0)
