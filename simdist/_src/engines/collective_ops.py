"""Collectives as pure tensor functions, which compute the results but count neither bytes nor time.

Sums follow a fixed binary tree over group ranks: adjacent pairs are added first, and an unpaired last value moves up a
level. Processes that each host consecutive ranks can therefore sum whole subtrees locally and still reproduce the full
sum bitwise (see :func:`covering_subtrees` and :func:`combine_subtree_sums`).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.worker.program.requests import AllGather, AllToAll, Collective, ReduceScatter

Subtree = tuple[int, int]
"""A subtree of the summation tree, as the half-open range of ranks ``[low, high)``."""


def split_subtree(low: int, high: int) -> int:
    """Return the rank at which a pairwise summation tree splits the ranks ``[low, high)`` into two subtrees.

    The size of the left subtree is the largest power of two below ``high - low``.

    >>> split_subtree(0, 6), split_subtree(4, 7)
    (4, 6)
    """
    count = high - low
    return low + (1 << (count - 1).bit_length() - 1)


def pairwise_sum(values: Sequence[Tensor]) -> Tensor:
    """Sum tensors by repeatedly adding adjacent pairs, for reproducible rounding. A single tensor is returned as is."""
    level = list(values)
    while len(level) > 1:
        paired = [level[i] + level[i + 1] for i in range(0, len(level) - 1, 2)]
        level = paired + level[len(paired) * 2 :]
    return level[0]


def stacked_sum(x: Tensor, axis: int) -> Tensor:
    """Return ``x.sum(axis, keepdim=True)``, computed by repeatedly adding adjacent pairs for reproducible rounding."""
    while x.shape[axis] > 1:
        even = x.shape[axis] // 2 * 2
        pairs = x.narrow(axis, 0, even).unflatten(axis, (-1, 2))
        summed = pairs.select(axis + 1, 0) + pairs.select(axis + 1, 1)
        x = torch.cat([summed, x.narrow(axis, even, 1)], axis) if even < x.shape[axis] else summed
    return x


def covering_subtrees(low: int, high: int, first: int, last: int) -> list[Subtree]:
    """Split ranks ``[first, last)`` into the fewest nodes of the binary summation tree over ranks ``[low, high)``.

    >>> covering_subtrees(0, 8, 2, 5)
    [(2, 4), (4, 5)]
    """
    if last <= low or high <= first:
        return []
    if first <= low and high <= last:
        return [(low, high)]
    middle = split_subtree(low, high)
    return covering_subtrees(low, middle, first, last) + covering_subtrees(middle, high, first, last)


def combine_subtree_sums(low: int, high: int, partial: dict[Subtree, Tensor]) -> Tensor:
    """Return the pairwise sum over ranks ``[low, high)``, given ``partial`` sums over rank ranges that cover them."""
    if (low, high) in partial:
        return partial[low, high]
    middle = split_subtree(low, high)
    return combine_subtree_sums(low, middle, partial) + combine_subtree_sums(middle, high, partial)


class TreeSum:
    """A sum of one tensor from each of ``members`` ranks, accumulated a few consecutive ranks at a time to save memory.

    Ranks are added pairwise in a binary tree, so the result is bitwise equal to :func:`stacked_sum` for any chunking.
    ``waiting`` holds the sums of the subtrees whose siblings have not been added yet, at most one per tree level.
    """

    def __init__(self, members: int) -> None:
        self.members = members
        self.waiting: dict[Subtree, Tensor] = {}

    def add(self, values: Tensor) -> None:
        """Add the tensors of the next consecutive ranks, stacked as ``[ranks, ...]``, to the running sum."""
        first = max((high for _, high in self.waiting), default=0)
        for low, high in covering_subtrees(0, self.members, first, first + len(values)):
            rows = values[low - first : high - first]
            # Copy a single row, since a view would keep the whole chunk in memory.
            self.waiting[low, high] = rows[0].clone() if high - low == 1 else stacked_sum(rows, 0)[0]
            complete = covering_subtrees(0, self.members, 0, high)
            self.waiting = {node: combine_subtree_sums(*node, self.waiting) for node in complete}

    def total(self) -> Tensor:
        """Return the sum over all ranks."""
        assert (0, self.members) in self.waiting, "all ranks must be added first"
        return self.waiting[0, self.members]


def select_chunk(x: Tensor, dim: int, index: int, size: int) -> Tensor:
    """Return ``x.chunk(size, dim)[index]``, a view. Raise ProgramError if the chunks would be unequal."""
    length = chunk_length(x, dim, size)
    return x.narrow(dim, index * length, length)


def chunk_length(x: Tensor, dim: int, size: int) -> int:
    """Return ``x.shape[dim] // size``, the length of equal chunks. Raise ProgramError if there is a remainder."""
    length, rest = divmod(x.shape[dim], size)
    if rest:
        raise ProgramError(
            f"got shape {tuple(x.shape)}, whose dimension {dim} does not divide into {size} equal chunks; "
            f"expected a multiple of {size}: pad it with {size - rest} more"
        )
    return length


def collective_output_shape(request: Collective) -> tuple[int, ...]:
    """Return the shape of each rank's output for a collective.

    Raises:
        ProgramError: If a dimension to be split is not divisible by the group size.
    """
    shape = list(request.tensor.shape)
    senders = request.label.count_senders(request.axis.size)
    receivers = request.label.count_receivers(request.axis.size)
    if isinstance(request, AllGather):
        shape[request.dim] *= senders
    elif isinstance(request, ReduceScatter):
        shape[request.dim] = chunk_length(request.tensor, request.dim, receivers)
    elif isinstance(request, AllToAll):
        shape[request.split_dim] = chunk_length(request.tensor, request.split_dim, receivers)
        shape[request.concat_dim] *= senders
    return tuple(shape)


def make_idle_output(request: Collective) -> Tensor:
    """Return the output of a rank that receives no chunk: read-only zeros that share one element."""
    zero: Tensor = request.tensor.new_zeros(())
    return zero.expand(collective_output_shape(request))


def stacked_chunks(x: Tensor, dim: int, size: int, axis: int) -> Tensor:
    """Split ``x`` into ``size`` chunks along ``dim`` and keep chunk i for rank i, for all ranks at once.

    Dimension ``axis`` of ``x`` indexes the ranks, and ``dim`` must be a negative index. For example, with ``axis=0``
    and ``dim=-1``, shape ``[size, n]`` or ``[1, n]`` becomes ``[size, n / size]``.
    """
    parts = x.unflatten(dim, (size, chunk_length(x, dim, size)))
    chunk_dim = dim - 1 if dim < 0 else dim
    if x.shape[axis] == 1:
        scattered: Tensor = parts.squeeze(axis).movedim(chunk_dim, axis)
        return scattered
    diagonal: Tensor = torch.diagonal(parts, dim1=axis, dim2=chunk_dim)
    return diagonal.movedim(-1, axis)


def stacked_gather(x: Tensor, dim: int, size: int, axis: int) -> Tensor:
    """Perform an all-gather along ``dim`` within one tensor ``x``, whose dimension ``axis`` indexes ``size`` ranks.

    ``dim`` must be negative. For example, with ``axis=0`` and ``dim=-1``, shape ``[size, n]`` becomes
    ``[1, size * n]``, shared by all ranks.
    """
    if x.shape[axis] == 1:
        x = x.expand(*(size if i == axis else n for i, n in enumerate(x.shape)))
    return x.movedim(axis, dim - 1).flatten(dim - 1, dim).unsqueeze(axis)


def stacked_all_to_all(
    x: Tensor, split_dim: int, concat_dim: int, size: int, axis: int, receivers: int | None = None
) -> Tensor:
    """Perform an all-to-all within one tensor, whose dimension ``axis`` indexes the ``size`` ranks.

    Rank i receives chunk i along ``split_dim`` from every rank, concatenated along ``concat_dim`` (both negative).
    The result has ``receivers`` ranks, by default ``size``.
    """
    receivers = receivers or size
    if x.shape[axis] == 1:
        x = x.expand(*(size if i == axis else n for i, n in enumerate(x.shape)))
    parts = x.unflatten(split_dim, (receivers, chunk_length(x, split_dim, receivers)))
    # parts is [.., source, .., destination, chunk, ..]. Make destination the worker axis and concatenate over source.
    moved = parts.transpose(axis, split_dim - 1)
    joined: Tensor = moved.movedim(split_dim - 1, concat_dim - 1).flatten(concat_dim - 1, concat_dim)
    return joined
