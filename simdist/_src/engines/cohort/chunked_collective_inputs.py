"""Lazy inputs to the collectives of vectorized workers, materialized a few process groups at a time.

A program issues many requests at once, and the data that all workers send can be several times larger than their state.
A :class:`LazyValue` is therefore computed in pieces, only when its collective executes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from torch import Tensor

T = TypeVar("T")

#: Target size of one piece in bytes. Larger pieces leave the CPU cache, and the allocator maps new pages for each.
PIECE_BYTES = 8 * 2**20
#: A GPU needs larger operands to be busy. The factor is fixed so that results do not depend on the card's memory.
_GPU_FACTOR = 8


def scale_budget(nbytes: int, x: Tensor) -> int:
    """Return a budget for the work done at once on the device of ``x``, given the one that suits a CPU's caches."""
    return nbytes if x.is_cpu or x.is_meta else _GPU_FACTOR * nbytes


@dataclass(frozen=True, eq=False)
class LazyValue:
    """An unevaluated call ``function(*operands)``. Each operand has shape ``[replicas or 1, shards or 1, ...]``."""

    function: Callable[..., Tensor]
    operands: tuple[Tensor, ...]

    def materialize(self) -> Tensor:
        """Evaluate the value for all workers at once, giving ``[replicas or 1, shards or 1, ...]``."""
        return self.function(*self.operands)

    def map_pieces(self, axis: int, use: Callable[[Tensor], tuple[Tensor, T]]) -> tuple[Tensor, T]:
        """Evaluate the value in pieces along the leading ``axis``, and call ``use`` with each.

        The first piece is so short that it fits even if each worker's value is as large as its whole group's operands.
        Its size in bytes determines the length of later pieces.

        Returns:
            The tensors that ``use`` returns, concatenated along ``axis``, and its second result for the first piece.
        """
        count = max(x.shape[axis] for x in self.operands)
        budget = scale_budget(PIECE_BYTES, self.operands[0])
        group = max(x.shape[1 - axis] for x in self.operands)
        largest = group * sum(x.nbytes // x.shape[axis] for x in self.operands)
        done = min(count, max(1, budget // max(1, largest)))
        piece = self._evaluate(axis, 0, done)
        step = max(1, done * budget // max(1, piece.nbytes))
        part, details = use(piece)
        if done == count:
            return part, details
        # Parts that were kept until the end would split the freed memory, so that no later piece would fit into it.
        joined = part.new_empty((*part.shape[:axis], count, *part.shape[axis + 1 :]))
        joined.narrow(axis, 0, done).copy_(part)
        del piece, part
        for first in range(done, count, step):
            length = min(step, count - first)
            joined.narrow(axis, first, length).copy_(use(self._evaluate(axis, first, length))[0])
        return joined, details

    def _evaluate(self, axis: int, first: int, length: int) -> Tensor:
        return self.function(*(x.narrow(axis, first, length) if x.shape[axis] > 1 else x for x in self.operands))
