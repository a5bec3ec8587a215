"""The checks of a call's arguments that a C++ backend makes in the calling rank, with gloo's exception types.

A call is accepted if gloo or NCCL accepts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from math import prod

import torch
from torch import Tensor

from simdist._src.extras.launcher.collectives import reduce_inputs


def check_count(op: str, what: str, got: int, expected: int) -> None:
    """Raise a RuntimeError unless a call has the expected number of ``what``, such as ``output tensors``."""
    if got != expected:
        raise RuntimeError(f"got {op} with {got} {what}; expected {expected}")


def check_rank(op: str, rank: int, size: int) -> None:
    """Raise a RuntimeError unless a root or peer is in a group of ``size`` ranks."""
    if not 0 <= rank < size:
        raise RuntimeError(f"got {op} with the group rank {rank}; expected 0 to {size - 1}")


@cache
def check_reduction(reduction: str, dtype: torch.dtype) -> None:
    """Raise a RuntimeError unless the hub can apply a reduction to ``dtype``."""
    try:
        reduce_inputs([torch.ones(1, dtype=dtype, device="cpu") for _ in range(2)], reduction)
    except RuntimeError, KeyError:
        raise RuntimeError(f"cannot use ReduceOp.{reduction} with {dtype}; use another reduction or dtype") from None


def resolve_splits(x: Tensor, rows: Sequence[int], size: int) -> list[int]:
    """Return the number of elements in each of the ``size`` parts of an all-to-all. No ``rows`` means equal parts."""
    if not len(rows) and x.size(0) % size:
        raise RuntimeError(f"got all_to_all of {len(x)} rows without split sizes; expected a multiple of {size}")
    rows = [int(count) for count in rows] or [len(x) // size] * size
    if len(rows) != size or min(rows) < 0 or sum(rows) != x.size(0):
        raise RuntimeError(f"got all_to_all with the split sizes {rows}; expected {size} sizes that sum to {len(x)}")
    return [count * prod(x.shape[1:]) for count in rows]
