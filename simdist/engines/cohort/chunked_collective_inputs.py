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


@dataclass(frozen=True, eq=False)
class LazyValue:
    """An unevaluated call ``function(*operands)``. Each operand has shape ``[replicas or 1, shards or 1, ...]``."""

    function: Callable[..., Tensor]
    operands: tuple[Tensor, ...]

    def materialize(self) -> Tensor:
        """Evaluate the value for all workers at once, giving ``[replicas or 1, shards or 1, ...]``."""
        return self.function(*self.operands)

    def map_pieces(self, axis: int, use: Callable[[Tensor], T]) -> list[T]:
        """Evaluate the value in pieces along the leading ``axis`` and return ``use(piece)`` for each, in order.

        The first piece covers one index of the axis, and its size in bytes determines the length of later pieces.
        """
        results: list[T] = []
        first = 0
        count = max(x.shape[axis] for x in self.operands)
        step = 1
        while first < count:
            length = min(step, count - first)
            operands = [x.narrow(axis, first, length) if x.shape[axis] > 1 else x for x in self.operands]
            piece = self.function(*operands)
            first += length
            step = max(1, PIECE_BYTES // max(1, piece.numel() * piece.element_size() // length))
            results.append(use(piece))
            del piece  # Free it before computing the next piece.
        return results
