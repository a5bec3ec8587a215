"""Batches whose trailing all-zero entries occupy no memory on the CPU.

Such a batch has its full shape, so collectives and checkpoints see the padding. Its storage is an anonymous mapping, of
which the operating system provides only the pages that are written.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Sequence
from math import prod

import torch
from torch import Tensor

#: Less padding than this is cheaper to write than to map.
MIN_PADDING_BYTES = 2**19
#: Attribute that holds the number of entries before the padding, which saves reading the padding to check it.
_FILLED = "_simdist_filled_entries"


def pad_batch(x: Tensor, dim: int, count: int) -> Tensor:
    """Pad ``x`` with zeros to ``count`` entries along ``dim``. Only :func:`skip_padding` may modify it."""
    shape = list(x.shape)
    filled = x.shape[dim]
    if filled == count:
        return x
    shape[dim] = count
    if not _is_worth_mapping(x, prod(shape) - x.numel()):
        shape[dim] = count - filled
        return torch.cat([x, x.new_zeros(shape)], dim)
    padded = map_batch(shape, x.dtype, filled)
    padded.narrow(dim, 0, filled).copy_(x)
    return padded


def map_batch(shape: Sequence[int], dtype: torch.dtype, filled: int) -> Tensor:
    """Return CPU zeros that occupy memory only where they are written, which must be the first ``filled`` entries."""
    pages = mmap.mmap(-1, prod(shape) * dtype.itemsize, flags=mmap.MAP_PRIVATE)
    batch = torch.frombuffer(pages, dtype=dtype).view(tuple(shape))
    setattr(batch, _FILLED, filled)
    return batch


def skip_padding(
    function: Callable[..., Tensor], filled: int, padded: Sequence[Tensor], *others: Tensor | float
) -> Tensor:
    """Return ``function(*padded, *others)``, without computing or storing the matrices that only pad the batch.

    Args:
        function: Maps batches ``[..., matrices, rows, columns]`` to another, one matrix at a time. Its result must be
            zero where all of ``padded`` are. It may overwrite and return its first argument.
        filled: The number of matrices before the padding. If a lossy codec has put values into the padding of
            ``padded``, everything is computed.
    """
    operands, count = (*padded, *others), padded[0].shape[-3]
    filled = max(filled, 2)  # Several threads multiply a batch of one by another kernel, which rounds differently.
    if filled >= count:
        return function(*operands)
    batches = [x for x in operands if isinstance(x, Tensor) and x.ndim >= 3 and x.shape[-3] == count]
    # The result would lose a transposed layout, and later products would round differently.
    suitable = padded[0].is_contiguous()
    large = any(_is_worth_mapping(x, x.numel() // count * (count - filled)) for x in batches)
    if not (large and suitable and all(_has_zero_padding(x, filled) for x in padded)):
        if (result := function(*operands)) is padded[0]:
            vars(result).pop(_FILLED, None)
        return result
    narrowed = {id(x): x.narrow(-3, 0, filled) for x in batches}
    result = function(*(narrowed.get(id(x), x) for x in operands))
    return padded[0] if result is narrowed[id(padded[0])] else pad_batch(result, -3, count)


def mark_nonzero_matrices(x: Tensor) -> Tensor:
    """Return whether each matrix has an element other than zero, as ``[..., matrices, 1, 1]``."""
    # Use two reductions, because ``x != 0`` would allocate a mask as large as ``x``.
    return (x.amax((-2, -1), keepdim=True) > 0) | (x.amin((-2, -1), keepdim=True) < 0)


def _is_worth_mapping(x: Tensor, padding: int) -> bool:
    return padding * x.element_size() >= MIN_PADDING_BYTES and x.is_cpu and type(x) is Tensor


def _has_zero_padding(x: Tensor, filled: int) -> bool:
    return getattr(x, _FILLED, x.shape[-3]) <= filled or not x[..., filled:, :, :].any()
