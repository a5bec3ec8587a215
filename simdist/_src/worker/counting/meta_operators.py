"""The outputs of operators on meta tensors, mostly without PyTorch's meta kernels.

Those are written in Python and import the compiler, which takes over a second and 100 MB in every process of a run.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from simdist._src.worker.program.meta_shape_cache import MetaShapeCache

META = torch.device("meta")
#: An operator on at most so many elements is executed on zeros instead.
_MAX_EXECUTED_ELEMENTS = 2**20
_READS_VALUES = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}
_SHAPES = MetaShapeCache(below_autograd=True)
aten = torch.ops.aten


def list_tensors(values: Any) -> list[Tensor]:
    """Return the tensors among an operator's arguments or results, which are nested in tuples and lists."""
    if isinstance(values, list | tuple):
        return [x for value in values for x in ([value] if isinstance(value, Tensor) else list_tensors(value))]
    return [values] if isinstance(values, Tensor) else []


@cache
def list_written_arguments(func: Any) -> tuple[str, ...]:
    """Return the names of the arguments whose values an operator overwrites."""
    arguments = () if torch.Tag.inplace_view in func.tags else func._schema.arguments
    return tuple(
        argument.name for argument in arguments if argument.alias_info is not None and argument.alias_info.is_write
    )


def call_on_meta(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return ``func(*args, **kwargs)`` for an operator with a meta argument. Other tensors may be on the CPU."""
    if func.is_view or torch.Tag.inplace_view in func.tags or _copies_to_host(func, args, kwargs):
        return func(*args, **kwargs)
    if not func._schema.returns:  # a check of values, or an update of a list in place
        return None
    if (written := list_written_arguments(func)) == ("self",):
        return args[0]
    if written == ("out",) and kwargs["out"].numel():
        return kwargs["out"]
    return _SHAPES.call(_get_inference(func), args, kwargs)


def _copies_to_host(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    return func is aten._to_copy.default and kwargs.get("device", META) != META


@cache
def _get_inference(func: Any) -> Any:
    return partial(_infer_outputs, func)


def _infer_outputs(func: Any, *args: Any, **kwargs: Any) -> Any:
    tensors = list_tensors([*args, *kwargs.values()])
    if func in (aten.mm.default, aten.bmm.default):
        return torch.empty((*args[0].shape[:-1], args[1].shape[-1]), dtype=args[0].dtype, device=META)
    if not (list_written_arguments(func) or _reads_values(func, tensors)):
        # The CPU lacks some kernels, and rejects some arguments that are all zero.
        with suppress(RuntimeError):
            if torch.Tag.pointwise in func.tags:
                single = _call_on_host(func, args, kwargs, lambda x: torch.ones((1,) * x.ndim, dtype=x.dtype))
                return tree_map_only(Tensor, lambda x: _broadcast(tensors, x.dtype), single)
            if _is_small(tensors, [*args, *kwargs.values()]):
                out = _call_on_host(func, args, kwargs, lambda x: torch.zeros(x.shape, dtype=x.dtype))
                return tree_map_only(Tensor, _describe, out)
    args, kwargs = tree_map_only(Tensor, lambda x: x.to(META) if x.ndim else x, (args, kwargs))
    return func(*args, **kwargs)


def _reads_values(func: Any, tensors: Sequence[Tensor]) -> bool:
    if func is aten.index.Tensor:
        return any(x.dtype in (torch.bool, torch.uint8) for x in tensors[1:])
    return not _READS_VALUES.isdisjoint(func.tags)


def _is_small(tensors: Sequence[Tensor], arguments: Sequence[Any]) -> bool:
    """Return whether the inputs are small, and also any output whose size the integer arguments give."""
    sizes = math.prod(max(1, size) for size in tree_leaves(arguments) if type(size) is int)
    return max(sum(x.numel() for x in tensors), sizes**2 if not tensors else sizes) <= _MAX_EXECUTED_ELEMENTS


def _call_on_host(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], replace: Any) -> Any:
    args, options = tree_map_only(Tensor, replace, (args, dict(kwargs)))
    return func(*args, **(options | ({"device": "cpu"} if "device" in options else {})))


def _describe(x: Tensor) -> Tensor:
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=META)


def _broadcast(tensors: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    ndim = max(x.ndim for x in tensors)
    sizes = zip(*((1,) * (ndim - x.ndim) + x.shape for x in tensors), strict=True)
    return torch.empty(
        [next((size for size in candidates if size != 1), 1) for candidates in sizes], dtype=dtype, device=META
    )
