"""Evaluation of tensor expressions in chunks (*blocks*), so that their temporaries stay in the CPU cache."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from math import prod

import torch
from torch import Tensor

#: Elements per block and thread. Larger blocks do not fit in the cache, and smaller ones add too much Python overhead.
BLOCK_ELEMENTS = 2**17


def has_blocks(x: Tensor) -> bool:
    """Return whether ``x`` is a CPU tensor too large for the processor's cache, and so worth processing in chunks."""
    return x.numel() > 4 * BLOCK_ELEMENTS and x.is_cpu


def map_blockwise(formula: Callable[..., tuple[Tensor, ...]], *operands: Tensor) -> tuple[Tensor, ...]:
    """Return ``formula(*operands)``, evaluated in chunks on the CPU to avoid full-size temporaries.

    The operands must broadcast. ``formula`` must be elementwise, and all its results must depend on the first operand.
    It may use only basic arithmetic and square roots, whose rounding does not depend on the chunking.
    """
    first = operands[0]
    if not has_blocks(first):
        return formula(*operands)
    if torch.broadcast_shapes(*(x.shape for x in operands)) != first.shape:
        return formula(*operands)
    # Scalars stay scalars, because expanding them would change type promotion.
    expanded = [x.expand(first.shape) if x.ndim else x for x in operands]
    results: tuple[Tensor, ...] = ()
    for block in iter_blocks(first.shape):
        parts = formula(*(x[block] if x.ndim else x for x in expanded))
        results = results or tuple(part.new_empty(first.shape) for part in parts)
        for result, part in zip(results, parts, strict=True):
            result[block] = part
    return results


def multiply_blockwise(a: Tensor, b: Tensor) -> Tensor:
    """Return ``a @ b``, computed in chunks along dimension 0 if ``a`` is large and ``b`` is broadcast along it.

    This saves memory, because ``torch.matmul`` would otherwise copy ``b`` once for each index of that dimension.
    """
    is_shared = a.ndim == b.ndim > 3 and b.shape[0] == 1 < a.shape[0]
    # With several threads, torch multiplies a batch of one matrix with a different kernel, which rounds differently.
    if not (is_shared and has_blocks(a) and prod(a.shape[1:-2]) > 1):
        return a @ b
    replicas = max(1, 4 * BLOCK_ELEMENTS // a[0].numel())
    return torch.cat([part @ b for part in a.split(replicas)])


def iter_blocks(shape: Sequence[int], size: int | None = None) -> Iterator[tuple[int | slice, ...]]:
    """Yield indices that cut a tensor into chunks of at most ``size`` elements; by default, what fits the CPU cache."""
    size = size or BLOCK_ELEMENTS * torch.get_num_threads()
    dim = next(dim for dim in range(len(shape)) if prod(shape[dim + 1 :]) <= size)
    length = size // prod(shape[dim + 1 :])
    for *outer, start in product(*map(range, shape[:dim]), range(0, shape[dim], length)):
        yield (*outer, slice(start, start + length))
