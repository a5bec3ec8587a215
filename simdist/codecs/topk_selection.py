"""Deterministic chunked top-k selection, the scatter that inverts it, and their compute costs."""

from __future__ import annotations

import fractions
import math
from dataclasses import dataclass

import torch
from torch import Tensor

from simdist.codecs.codec import Messages
from simdist.codecs.quantization_scales import THREAD_BLOCK_ELEMENTS
from simdist.compute_types import CodingCost

#: Bytes moved by a random access to one element, since GPU memory is accessed in sectors.
SECTOR_BYTES = 32
#: Kernel launches of torch.topk: three for each of four radix digits, a count, two scans of two, a fill and a gather.
_RADIX_KERNELS = 19
#: Effective operations per element for one radix counting or gather pass, where thread blocks share their counters.
#: Fitted to top-k of 1e9 float32 in 25.6 ms on an H20 (pytorch/pytorch#164459) and of 1e9 float16 in 11.3 ms on an L20
#: (pytorch/pytorch#167462).
RADIX_OPS_PER_ELEMENT = 110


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


def selection_cost(sent: Messages, chunk: int | None) -> CodingCost:
    """Return the cost of top-k selection within each chunk, or within each message if ``chunk`` is None.

    The model follows ``torch.topk`` on a GPU (the multi-block path in ``TensorTopK.cu``): magnitudes are written first,
    then read once per 8-bit radix digit and once more for the gather. A chunk that fits in one thread block is read
    only once.
    """
    width = sent.dtype.itemsize
    operations = sent.numbers * (width + 1) * RADIX_OPS_PER_ELEMENT
    if min(chunk or sent.length, sent.length) <= THREAD_BLOCK_ELEMENTS:
        return CodingCost(operations, sent.plain_bytes + sent.payload_bytes, 1)
    moved = sent.plain_bytes + sent.numbers * width * (2 + width)
    return CodingCost(operations, moved + sent.payload_bytes, 1 + _RADIX_KERNELS + 1)


def scatter_cost(received: Messages, kept: int) -> CodingCost:
    """Return the cost of scattering ``kept`` elements per message into a zero-filled output.

    If the messages are summed, they share one output that is zeroed once.
    """
    zeros = received.plain_bytes // (received.count if received.summed else 1)
    scattered = received.count * kept
    return CodingCost(scattered, zeros + received.payload_bytes + 2 * SECTOR_BYTES * scattered, 2)


def topk_indices(x: Tensor, k: int) -> Tensor:
    """Return the sorted indices ``[..., k]`` of the k largest magnitudes, breaking ties by lowest index.

    The tie-breaking of ``torch.topk`` can differ between devices and shapes. NaN is treated as infinite.
    """
    if x.is_meta:
        # nonzero() has a data-dependent shape, so it cannot run on the meta tensors of a dry run.
        return x.new_empty((*x.shape[:-1], k), dtype=torch.int64)
    magnitudes = x.abs().nan_to_num(torch.inf, torch.inf)
    threshold = magnitudes.topk(k, sorted=False).values.amin(-1, keepdim=True)
    above, equal = magnitudes > threshold, magnitudes == threshold
    missing = k - above.sum(-1, keepdim=True)
    chosen = above | (equal & (equal.cumsum(-1) <= missing))
    return chosen.nonzero()[:, -1].reshape(*x.shape[:-1], k)
