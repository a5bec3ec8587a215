"""The context that an aggregation method receives with each gradient."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import MatmulDtype, OpClass
from simdist._src.worker.counting.counter import WATCHED_STEP
from simdist._src.worker.program import Axis, Worker
from simdist._src.worker.program.placement import UNSPLIT, Placement


class EmptyState(NamedTuple):
    """The state of a method that keeps none."""


@dataclass(frozen=True)
class ReductionContext:
    """Context for reducing one parameter's gradient over one mesh axis.

    It belongs to one worker or to a cohort (all workers simulated together in batched tensors).

    Attributes:
        axis: the mesh axis to reduce over, labeled so that its bytes are logged under this gradient.
        worker: the worker handle, with the same label.
        name: parameter name.
        shape: shape of this worker's shard of the parameter, (rows, ...).
        scatter: True if each rank needs only its own slice of the mean (``shards``), False if it needs the full mean
            (``replicas``).
        step: step number, starting at 1.
        lr: scheduled learning rate of the parameter's optimizer.
        real: mask of the non-padding elements, in the layout of :meth:`flat`; None if there is no padding.
        _full_shape, _dim: the parameter's shape before sharding, and the dimension that comes first in ``shape``.
        _placement: how tensor and expert parallelism divide the parameter before that.
        role: the parameter's role: ``matrix``, ``embedding``, ``head`` or ``vector``.
        _row_share: the share of rows with a gradient that a plan assumes.
    """

    axis: Axis
    worker: Worker
    name: str
    shape: tuple[int, ...]
    scatter: bool
    step: int = WATCHED_STEP
    lr: float = 0.0
    real: Tensor | None = None
    _full_shape: tuple[int, ...] = ()
    _dim: int = 0
    _placement: Placement = UNSPLIT
    role: str = "matrix"
    _row_share: float = 1.0

    @property
    def full_shape(self) -> tuple[int, ...]:
        """The parameter's shape before sharding."""
        return self._full_shape

    @property
    def placement(self) -> Placement:
        """How tensor and expert parallelism divide the parameter."""
        return self._placement

    @property
    def key(self) -> str:
        """RNG key for codec noise, as required by the :class:`simdist.exchange.Channel` protocol."""
        return f"compression/{self.axis.name}/{self.name}"

    @property
    def dims(self) -> int:
        """Number of dimensions of one worker's gradient: the shard's, plus one for the ranks in a reduce-scatter."""
        return len(self.shape) + self.scatter

    @property
    def numel(self) -> int:
        """Number of elements in one worker's gradient."""
        return prod(self.shape) * (self.axis.size if self.scatter else 1)

    async def compute(
        self,
        what: str,
        flops: float,
        memory_bytes: float,
        kernels: int,
        work: OpClass = "elementwise",
        format: MatmulDtype = "",
    ) -> None:
        """Declare compression compute. The operators of a method are counted, so this adds only what exceeds them.

        Args:
            what: human-readable label, usually the method's name.
            flops: floating-point operations.
            memory_bytes: bytes read and written.
            kernels: kernel launches.
            work: kind of arithmetic.
            format: dtype of the matmul operands.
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
        """Declare ``count`` reads or writes of a gradient with the dtype of ``x``; see :meth:`compute`."""
        await self.compute(what, count * self.numel, count * self.numel * x.dtype.itemsize, kernels)

    def flat(self, x: Tensor) -> Tensor:
        """Flatten a gradient to ``[..., length]``, or to ``[..., ranks, length]`` in a reduce-scatter."""
        return x.flatten(-len(self.shape))

    def shaped(self, flat: Tensor) -> Tensor:
        """Reshape a flat tensor ``[..., length]`` to ``[..., *shape]``."""
        shaped: Tensor = flat.unflatten(-1, self.shape)
        return shaped

    def clean(self, flat: Tensor) -> Tensor:
        """Zero the padding elements of a tensor in the layout of :meth:`flat`.

        Codecs that cannot represent zero (signs) or that mix elements (a truncated DCT) make padding nonzero. Left in a
        residual, those values would be sent repeatedly and would distort scales.
        """
        return flat if self.real is None else torch.where(self.real, flat, 0)

    def clean_mean(self, flat: Tensor) -> Tensor:
        """Zero the padding elements of the mean ``[..., length]`` that this rank receives."""
        if self.real is None:
            return flat
        local_mask = self.axis.share(self.real, -2).squeeze(-2) if self.scatter else self.real
        return torch.where(local_mask, flat, 0)
