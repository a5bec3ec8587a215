"""Zero padding of batches of matrices, and all-zero tensors that occupy no memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor


def round_up(count: int, multiple: int) -> int:
    """Return the smallest multiple of ``multiple`` that is at least ``count``."""
    return count + -count % multiple


def pad_batch(x: Tensor, dim: int, count: int) -> Tensor:
    """Zero-pad ``x`` to length ``count`` along ``dim``."""
    if x.shape[dim] == count:
        return x
    shape = list(x.shape)
    shape[dim] = count - x.shape[dim]
    return torch.cat([x, x.new_zeros(shape)], dim)


def make_placeholder(like: Tensor, shape: Sequence[int]) -> Tensor:
    """Return read-only zeros of ``shape`` that share one element. A worker that owns no matrix holds these instead."""
    return like.new_zeros(()).expand(tuple(shape))


def skip_placeholder(function: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    """Return ``function(x)`` for a function that maps zero matrices to themselves, but skip it for a placeholder."""
    # Reading a value on a GPU would synchronize with it.
    is_placeholder = x.is_cpu and x.stride()[-2:] == (0, 0) and not x[..., :1, :1].any()
    return x if is_placeholder else function(x)


def mark_nonzero_matrices(x: Tensor) -> Tensor:
    """Return whether each matrix has a nonzero element, ``[..., matrices, 1, 1]``. False for a matrix with a NaN."""
    # Use two reductions, because ``x != 0`` would allocate a mask as large as ``x``.
    return (x.amax((-2, -1), keepdim=True) > 0) | (x.amin((-2, -1), keepdim=True) < 0)
