"""Block partitioning of tensors for DeMo and SparseLoCo.

A shard that is thin or has a prime side divides only into small blocks, which are therefore pooled. The reference
implementations keep ``k`` elements per block of any size, and so send 2.2 times as many for GPT-2's embedding.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class BlockPartition:
    """A partition of a worker's shard into equal a x b blocks.

    a and b are the largest divisors of the shard's sides that are at most ``limit``. Vectors are split into 1-D runs.
    For tensors with more than two dimensions, all but the first are flattened.

    Attributes:
        shape: shape of the shard, ``(rows, ...)``.
        limit: maximum side length of a block.
    """

    shape: tuple[int, ...]
    limit: int

    @property
    def sides(self) -> tuple[int, ...]:
        """Shape of one block: (a, b), or (a,) for a vector."""
        columns = (torch.Size(self.shape[1:]).numel(),) if len(self.shape) > 1 else ()
        return tuple(largest_divisor(side, self.limit) for side in (self.shape[0], *columns))

    @property
    def size(self) -> int:
        """Number of elements in one block."""
        return torch.Size(self.sides).numel()

    def count_selected(self, k: int, pooled: bool) -> tuple[int, int]:
        """Return (kept, length): top-k keeps ``kept`` of every ``length`` elements of the concatenated blocks.

        Args:
            k: number of elements to keep of a full block, whose sides are ``limit``.
            pooled: select from runs as long as a full block, so that the density is the same for any shard. Scaling k
                to a small block could not keep less than one element of it. If false, each block keeps k.

        >>> blocks = BlockPartition((2, 4096), 64)
        >>> blocks.count_selected(32, pooled=True), blocks.count_selected(32, pooled=False)
        ((32, 4096), (32, 128))
        """
        length: int = self.limit ** len(self.sides) if pooled else self.size
        return min(k, length), length

    def split(self, x: Tensor) -> Tensor:
        """Split a shard into blocks ``[..., blocks, height, width]`` (vectors: ``[..., blocks, length]``)."""
        if len(self.shape) == 1:
            vector: Tensor = x.unflatten(-1, (-1, *self.sides))
            return vector
        a, b = self.sides
        matrix = x.flatten(-len(self.shape) + 1) if len(self.shape) > 2 else x
        blocks: Tensor = matrix.unflatten(-1, (-1, b)).unflatten(-3, (-1, a)).transpose(-3, -2).flatten(-4, -3)
        return blocks

    def merge(self, blocks: Tensor) -> Tensor:
        """Reassemble blocks into ``[..., *shape]``; the inverse of :meth:`split`."""
        if len(self.shape) == 1:
            return blocks.flatten(-2)
        rows = self.shape[0] // self.sides[0]
        matrix = blocks.unflatten(-3, (rows, -1)).transpose(-3, -2).flatten(-4, -3).flatten(-2)
        whole: Tensor = matrix.unflatten(-1, self.shape[1:]) if len(self.shape) > 2 else matrix
        return whole


def largest_divisor(number: int, limit: int) -> int:
    """Return the largest divisor of a number that is at most ``limit``.

    >>> largest_divisor(768, 64), largest_divisor(97, 64)
    (64, 1)
    """
    return max(d for d in range(1, min(number, limit) + 1) if number % d == 0)
