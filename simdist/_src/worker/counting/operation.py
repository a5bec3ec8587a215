"""The record of an executed operator that FLOP formulas receive, and helpers for writing formulas."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor


class Operation(NamedTuple):
    """One executed PyTorch operator call.

    Attributes:
        arguments: The arguments by schema name, which is more stable across PyTorch versions than the position.
            Arguments left at their defaults are absent.
        out: The return value.
        needs_grad: For a backward operator, whether autograd needs the gradient of each differentiable input. Empty if
            unknown.
    """

    arguments: Mapping[str, Any]
    out: Any
    needs_grad: tuple[bool, ...] = ()

    def is_grad_needed(self, index: int) -> bool:
        """Return whether the gradient of input ``index`` is needed, assuming True if unknown."""
        return self.needs_grad[index] if index < len(self.needs_grad) else True


#: A function that returns the FLOPs of an operator call.
Formula = Callable[[Operation], float]


def make_operation(func: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], out: Any) -> Operation:
    """Build the :class:`Operation` for the call ``out = func(*args, **kwargs)``."""
    name, arguments = _read_schema(func)
    return Operation(dict(zip(arguments, args, strict=False), **kwargs), out, _needed_grads(name))


@cache
def get_formula_name(func: Any) -> str:
    """Return the operator's key in the formula tables. In-place variants map to the out-of-place name."""
    space, _, name = func._schema.name.partition("::")
    return str(name.rstrip("_") if space == "aten" else func._schema.name)


@cache
def _read_schema(func: Any) -> tuple[str, tuple[str, ...]]:
    """Return the names of an operator and of its arguments."""
    return func._schema.name.partition("::")[2], tuple(argument.name for argument in func._schema.arguments)


def _needed_grads(name: str) -> tuple[bool, ...]:
    """Return which input gradients autograd needs from a backward operator, based on the running node's edges.

    Fused kernels compute all gradients regardless. Counting only the needed ones keeps a layer's FLOPs the same on
    every device.
    """
    if not name.endswith("_backward"):
        return ()
    node = torch._C._current_autograd_node()
    if node is None or not node.name().startswith(_name_node(name)):
        return ()
    return tuple(following is not None for following, _ in node.next_functions)


@cache
def _name_node(name: str) -> str:
    """Return the prefix of the autograd nodes that call a backward operator, as ``ConvolutionBackward``."""
    return "".join(map(str.capitalize, name.split("_")))


def first_output(out: Any) -> Tensor:
    """Return the first output tensor of an operator."""
    tensor: Tensor = out[0] if isinstance(out, tuple | list) else out
    return tensor


def multiply_adds(count: float, x: Tensor) -> float:
    """Return the FLOPs of ``count`` multiply-adds: 2 each, or 8 each if ``x`` is complex."""
    return (8.0 if x.is_complex() else 2.0) * count


def shape_numel(shape: Any) -> int:
    """Return the number of elements in a tensor of the given shape."""
    return math.prod(shape)
