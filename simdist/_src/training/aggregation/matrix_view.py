"""The matrices that a low-rank compressor sees in a gradient, and the workers among which they are divided."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import NamedTuple

from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.worker.exchange.partial_sums import average_partial_sums
from simdist._src.worker.program import Axis
from simdist._src.worker.program.weight_layout import is_stack


class MatrixSide(NamedTuple):
    """The rows or the columns of a matrix, along which one of its factors ``[..., length, rank]`` runs.

    Attributes:
        length: their number in the whole matrix.
        axes: the axes that divide them, outermost first. The last parts are padded with zeros.
    """

    length: int
    axes: tuple[Axis, ...] = ()

    def select_local(self, factor: Tensor) -> Tensor:
        """Return this worker's rows of a whole factor."""
        for axis in self.axes:
            factor = axis.share(pad(factor, (0, 0, 0, -factor.shape[-2] % axis.size)), -2)
        return factor

    async def gather(self, factor: Tensor, part: str) -> Tensor:
        """Return the whole factor, given this worker's rows."""
        for axis in reversed(self.axes):
            factor = await axis.all_gather(factor, -2, part=part, wire="factors")
        return factor[..., : self.length, :] if self.axes else factor


@dataclass(frozen=True)
class MatrixView:
    """One worker's block of a matrix, or of each matrix of a stack.

    Attributes:
        batch: the shape of this worker's part of the stack; empty for a single matrix.
        sharded: the dimension of ``[*batch, rows, columns]``, from the end, that the gradient has first.
    """

    link: ReductionContext
    rows: MatrixSide
    columns: MatrixSide
    batch: tuple[int, ...] = ()
    sharded: int = -2

    @classmethod
    def from_shard(cls, link: ReductionContext) -> MatrixView:
        """View the tensor that a worker reduces as one matrix, with all dimensions after the first flattened."""
        columns = prod(link.shape[1:])
        return cls(link, MatrixSide(link.numel // columns), MatrixSide(columns))

    @classmethod
    def from_parameter(cls, link: ReductionContext) -> MatrixView:
        """View a shard as a block of its parameter's matrix, or of each matrix of a stack."""
        shape = link.placement.join_slices(link.full_shape or link.shape)
        sharded = link._dim - len(shape)
        if len(shape) > 2 and not is_stack(shape, link.role):
            shards = link.worker.mesh.shards
            rows = MatrixSide(shape[sharded], (shards,) if shards.size > 1 else ())
            return cls(link, rows, MatrixSide(prod(link.shape[1:])))
        splits = (
            (link.placement.tensor_dim, link.placement.make_tensor_axis(link.worker)),
            (sharded, link.placement.restrict_worker(link.worker).mesh.shards),
        )
        rows, columns = (
            MatrixSide(shape[side], tuple(axis for dim, axis in splits if dim == side and axis.size > 1))
            for side in (-2, -1)
        )
        if sharded < -2:  # the order of the batch dimensions does not matter
            return cls(link, rows, columns, link.shape[:-2], -len(shape))
        return cls(link, rows, columns, link.shape[1:-1], sharded)

    @property
    def splits_batch(self) -> bool:
        """Whether each shard has other matrices of the stack, rather than other parts of all."""
        return self.sharded < -2

    @property
    def dims(self) -> int:
        """The number of dimensions of one worker's matrices."""
        return len(self.batch) + 2

    def flatten(self, x: Tensor) -> Tensor:
        """Return a gradient with :attr:`dims` dimensions. In a reduce-scatter, the ranks' slices follow each other."""
        if self.batch:
            return x
        rows = x.flatten(1 - len(self.link.shape))
        return rows.flatten(-3, -2) if self.link.scatter else rows

    def to_matrices(self, x: Tensor) -> Tensor:
        """Return a result of :meth:`flatten` as ``[..., *batch, rows, columns]``."""
        return x.movedim(-self.dims, self.sharded)

    def multiply(self, left: Tensor, right: Tensor) -> Tensor:
        """Return this worker's block of the product of two whole factors, in the layout of :meth:`flatten`."""
        product = self.rows.select_local(left) @ self.columns.select_local(right).mT
        return product.movedim(self.sharded, -self.dims).contiguous()

    async def average_left(self, matrices: Tensor, right: Tensor) -> Tensor:
        """Return the whole factor ``P = mean D Q``, given this worker's blocks of D."""
        return await self._average(matrices, right, self.rows, self.columns, "P")

    async def average_right(self, matrices: Tensor, left: Tensor) -> Tensor:
        """Return the whole factor ``Q = mean D^T P``, given this worker's blocks of D."""
        return await self._average(matrices.mT, left, self.columns, self.rows, "Q")

    async def _average(self, x: Tensor, factor: Tensor, kept: MatrixSide, summed: MatrixSide, part: str) -> Tensor:
        term = x @ summed.select_local(factor)
        return await kept.gather(await average_partial_sums(term, self.dims, summed.axes, self.link.axis, part), part)
