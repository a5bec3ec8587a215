"""Placeholders: ordinary CPU tensors whose memory is mapped but never written, and so takes no RAM.

Unlike fake or meta tensors, they pass every check of a tensor's type and device, so DDP's C++ reducer and third-party
libraries take the same branches as with data. The mark is on the storage, which all views share. It holds the one
number that the script gets if it reads any element.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

#: The most elements of a floating-point tensor, and of any other, that are computed from known values.
MAX_FLOATS, MAX_INTEGERS = 2**20, 2**27
_VALUE = "_simdist_placeholder"
_MIN_MAPPED_BYTES = 2**16
#: Without MAP_NORESERVE, Linux rejects a mapping that is larger than its RAM.
_MAP_FLAGS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE
#: Operators whose result is taken to have the value of their first placeholder.
_PRESERVING = frozenset({"any", "all", "sum", "max", "amax", "min", "amin", "stack", "cat", "_to_copy", "copy_"})
# The functions from before the CUDA shim, whose wrappers would slow down every operator.
_empty, _empty_strided, _zeros = torch.empty, torch.empty_strided, torch.zeros


def get_value(x: Tensor) -> float | None:
    """Return the number that a placeholder or meta tensor reads as, or None if ``x`` has data."""
    value = get_storage_value(x.untyped_storage())
    return float(is_float(x)) if value is None and x.is_meta else value


def get_storage_value(storage: torch.UntypedStorage) -> float | None:
    """Return :func:`get_value` of the tensors in ``storage``."""
    return getattr(storage, _VALUE, None)


def set_value(x: Tensor, value: float | None) -> None:
    """Make ``x`` and all its views placeholders or, with None, tensors that have data."""
    setattr(x.untyped_storage(), _VALUE, value)


def is_float(x: Tensor) -> bool:
    """Return whether ``x`` is a real or complex floating-point tensor."""
    return x.dtype.is_floating_point or x.dtype.is_complex


def is_weight(x: Tensor) -> bool:
    """Return whether ``x`` is a parameter or depends on one. Such tensors are placeholders at any size."""
    return x.requires_grad or (type(x) is torch.nn.Parameter and is_float(x))


def is_large(x: Tensor) -> bool:
    """Return whether ``x`` has too many elements to compute."""
    return x.numel() > (MAX_FLOATS if is_float(x) else MAX_INTEGERS)


def fills_storage(x: Tensor) -> bool:
    """Return whether writing to ``x`` replaces all of its storage."""
    return x.nbytes == x.untyped_storage().nbytes()


def allocate_storage(size: int) -> torch.UntypedStorage:
    """Return the storage of a placeholder with ``size`` bytes."""
    if size < _MIN_MAPPED_BYTES:
        with torch._C._DisableTorchDispatch():  # the caller decides where the storage lives
            storage = _zeros(size, dtype=torch.uint8, device="cpu").untyped_storage()
    else:
        storage = torch.frombuffer(mmap.mmap(-1, size, _MAP_FLAGS), dtype=torch.uint8).untyped_storage()
    setattr(storage, _VALUE, 1.0)
    return storage


def allocate_like(meta: Tensor) -> Tensor:
    """Return a placeholder with the shape, strides and dtype of a meta tensor."""
    storage = allocate_storage(meta.untyped_storage().nbytes())
    return _empty(0, dtype=meta.dtype, device="cpu").set_(storage, meta.storage_offset(), meta.shape, meta.stride())


def to_meta(value: Any) -> Any:
    """Replace the tensors in an operator's argument by new meta tensors."""
    if isinstance(value, Tensor):
        return _empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
    return [to_meta(item) for item in value] if isinstance(value, list | tuple) else value


def derive_value(op: Any, args: Sequence[Any], kwargs: dict[str, Any], unknown: Sequence[Tensor], out: Tensor) -> float:
    """Return the number that ``out`` reads as, given the placeholders among the operator's inputs.

    Floats are 1 and integers 0. Comparisons, and flags that are computed from them, follow from those numbers, so that
    ``isfinite(x).all()`` is true and ``isnan(x).any().float()`` is 0.
    """
    default = float(is_float(out))
    if not unknown or (default and any(is_float(x) and get_value(x) for x in unknown)):
        return default
    if op._opname in _PRESERVING:
        return get_value(unknown[0]) or 0.0
    if torch.Tag.pointwise not in op.tags:
        return default
    try:
        args, kwargs = tree_map_only(Tensor, _take_element, (args, kwargs))
        value = float(op(*args, **kwargs))
    except RuntimeError, TypeError, IndexError:  # such as a division by zero, several results, or no element
        return default
    return value if math.isfinite(value) else default


def _take_element(x: Tensor) -> Tensor:
    value = get_value(x)
    return x[(0,) * x.ndim].clone() if value is None else _empty((), dtype=x.dtype, device="cpu").fill_(value)
