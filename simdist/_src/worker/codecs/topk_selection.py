"""Deterministic chunked top-k selection, and the scatter that inverts it."""

from __future__ import annotations

import fractions
import math
from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class TopKChunks:
    """The division of a message into chunks for top-k selection. The last chunk may be shorter.

    Attributes:
        length: Elements in the message.
        chunk: Elements in a full chunk, at most ``length``.
        kept: Elements kept from each full chunk.
    """

    length: int
    chunk: int
    kept: int

    @classmethod
    def of(cls, length: int, chunk: int | None, fraction: float, k: int | None) -> TopKChunks:
        """Split ``length`` elements into chunks that each keep ``k`` elements, or else the given ``fraction``.

        The count is rounded up and capped at the chunk size. A ``chunk`` of None makes the whole message one chunk.

        >>> TopKChunks.of(30, None, 0.1, None).kept, TopKChunks.of(30, 10, 0.01, 3).total
        (3, 9)
        """
        size = min(chunk or length, length)
        # Use the exact decimal value, because floating-point error in the product could round the count up.
        count = math.ceil(fractions.Fraction(str(fraction)) * size) if k is None else k
        if k is not None and chunk is not None and chunk > size:
            count = -(-k * size // chunk)
        return cls(length, size, max(1, min(count, size)))

    @property
    def full_chunks(self) -> int:
        """Number of full chunks."""
        return self.length // self.chunk

    @property
    def tail(self) -> int:
        """Number of elements in the shorter last chunk, or 0 if there is none."""
        return self.length % self.chunk

    @property
    def kept_of_tail(self) -> int:
        """Number of elements kept from the last chunk: the same fraction as in full chunks, rounded up."""
        return -(-self.kept * self.tail // self.chunk)

    @property
    def total(self) -> int:
        """Number of elements kept from the whole message."""
        return self.full_chunks * self.kept + self.kept_of_tail

    @property
    def position_bits(self) -> int:
        """Number of bits needed for an index within a chunk."""
        return (self.chunk - 1).bit_length()

    def largest(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the largest-magnitude values per chunk of ``x`` and their within-chunk indices, ``[..., kept]``."""
        edge = self.full_chunks * self.chunk
        rows = x[..., :edge].unflatten(-1, (self.full_chunks, self.chunk))
        positions = topk_indices(rows, self.kept)
        values = rows.gather(-1, positions)
        if not self.tail:
            return values.flatten(-2), positions.flatten(-2)
        rest = x[..., edge:]
        last = topk_indices(rest, self.kept_of_tail)
        return torch.cat([values.flatten(-2), rest.gather(-1, last)], -1), torch.cat([positions.flatten(-2), last], -1)

    def scatter(self, values: Tensor, positions: Tensor) -> Tensor:
        """Scatter kept values to their positions in a zero-filled message ``[..., length]``."""
        starts = torch.arange(self.full_chunks + 1, device=values.device).repeat_interleave(self.kept) * self.chunk
        x = values.new_zeros(*values.shape[:-1], self.length)
        return x.scatter_(-1, positions.long() + starts[: self.total], values)


def topk_indices(x: Tensor, k: int) -> Tensor:
    """Return the sorted indices ``[..., k]`` of the k largest magnitudes, breaking ties by lowest index.

    The tie-breaking of ``torch.topk`` can differ between devices and shapes. NaN is treated as infinite.
    """
    if x.is_meta:
        # nonzero() has a data-dependent shape, so it cannot run on the meta tensors of a dry run.
        return x.abs().topk(k, sorted=False).indices
    magnitudes = x.abs().nan_to_num(torch.inf, torch.inf)
    threshold = magnitudes.topk(k, sorted=False).values.amin(-1, keepdim=True)
    above, equal = magnitudes > threshold, magnitudes == threshold
    missing = k - above.sum(-1, keepdim=True)
    chosen = above | (equal & (equal.cumsum(-1) <= missing))
    return chosen.nonzero()[:, -1].reshape(*x.shape[:-1], k)
