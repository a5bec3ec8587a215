"""Zero-padded batches of tensors whose padding occupies no memory on the CPU.

Such a batch has its full shape, so collectives and checkpoints see the padding. Its storage is an anonymous ``mmap``,
for which the operating system allocates only the pages that are written.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Sequence
from math import prod

import torch
from torch import Tensor

#: Padding of fewer bytes than this is allocated normally, which is cheaper than an ``mmap``.
MIN_PADDING_BYTES = 2**19
#: Name of the tensor attribute that stores the number of entries before the padding, so the padding need not be read.
_FILLED = "_simdist_filled_entries"


def pad_batch(x: Tensor, dim: int, count: int) -> Tensor:
    """Zero-pad ``x`` to length ``count`` along ``dim``.

    Large CPU padding stays in unwritten ``mmap`` pages, which occupy no memory. An attribute then marks the padding as
    zero. A direct write could leave that mark stale, so run in-place operations through :func:`skip_padding`.
    """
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
    """Return a zero CPU tensor backed by ``mmap``, so that the padding of a batch of matrices occupies no memory.

    The first ``filled`` matrices may be written. The rest are padding and must stay zero.
    """
    pages = mmap.mmap(-1, prod(shape) * dtype.itemsize, flags=mmap.MAP_PRIVATE)
    batch = torch.frombuffer(pages, dtype=dtype).view(tuple(shape))
    setattr(batch, _FILLED, filled)
    return batch


def skip_padding(
    function: Callable[..., Tensor], filled: int, padded: Sequence[Tensor], *others: Tensor | float
) -> Tensor:
    """Return ``function(*padded, *others)`` without spending computation on matrices that are only padding.

    Each tensor in ``padded`` is ``[..., matrices, rows, columns]``, with padding from matrix index ``filled`` on. The
    padding is skipped only if it is still zero. ``function`` must treat each matrix independently, and return zeros
    where every tensor in ``padded`` has a zero matrix. ``function`` may overwrite and return its first argument.
    """
    operands = (*padded, *others)
    count = padded[0].shape[-3]
    # With several threads, torch multiplies a batch of one matrix with a different kernel, which rounds differently.
    filled = max(filled, 2)
    if filled >= count:
        return function(*operands)
    batches = [x for x in operands if isinstance(x, Tensor) and x.ndim >= 3 and x.shape[-3] == count]
    # Padding the result would make a transposed layout contiguous, and later matmuls would round differently.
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
    """Return whether each matrix has a nonzero element, ``[..., matrices, 1, 1]``. False for a matrix with a NaN."""
    # Use two reductions, because ``x != 0`` would allocate a mask as large as ``x``.
    return (x.amax((-2, -1), keepdim=True) > 0) | (x.amin((-2, -1), keepdim=True) < 0)


def _is_worth_mapping(x: Tensor, padding: int) -> bool:
    return padding * x.element_size() >= MIN_PADDING_BYTES and x.is_cpu and type(x) is Tensor


def _has_zero_padding(x: Tensor, filled: int) -> bool:
    return getattr(x, _FILLED, x.shape[-3]) <= filled or not x[..., filled:, :, :].any()
