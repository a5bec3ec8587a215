"""The tensors that a call of an operator reads and writes, as a GPU's kernel would."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.launcher.shapes.operator_classes import classify
from simdist._src.models.flops.counter import find_formula, zero_flops

#: These write their first argument, or a result of its shape, without reading it.
_OVERWRITING = (
    *("copy_", "_foreach_copy_", "fill_", "zero_", "_foreach_zero_"),
    *("normal_", "uniform_", "bernoulli_", "random_", "exponential_"),
)
#: These read no more of an input than they return.
_GATHERING = ("gather", "index", "index_select", "embedding", "take", "nll_loss_forward")
#: These change only as many elements of their first argument as they are given.
_SCATTERING = ("scatter_", "scatter_add_", "scatter_reduce_", "index_put_", "index_add_", "index_copy_", "put_")
_COPYING = ("copy_", "_foreach_copy_", "_to_copy")


class Access(NamedTuple):
    """How an operator uses its arguments.

    Attributes:
        read, written: The position and name of each such argument.
        has_flops: Whether it is timed by its FLOPs instead.
        copies: Whether it may move its last input between the host and the device.
    """

    read: tuple[tuple[int, str], ...]
    written: tuple[tuple[int, str], ...]
    has_flops: bool
    copies: bool


@cache
def describe_access(op: Any) -> Access | None:
    """Return how an operator uses its arguments, or None if it has no kernel that moves data."""
    name = op._opname
    kind = classify(op)
    if kind in ("view", "read", "wrapper", "composite") or "empty" in name.split("_"):
        return None
    read = []
    written = []
    for index, argument in enumerate(op._schema.arguments):
        if "Tensor" not in str(argument.type):
            continue
        # Fused optimizers change their gradients only to unscale them.
        if argument.alias_info and argument.alias_info.is_write and argument.name != "grads":
            written.append((index, argument.name))
        gives_shape = argument.name == "self" and (kind == "like" or name in (*_OVERWRITING, "nll_loss_backward"))
        if not (argument.is_out or gives_shape):
            read.append((index, argument.name))
    has_flops = find_formula(op) not in (None, zero_flops) and name not in ("mul", "mul_")
    return Access(tuple(read), tuple(written), has_flops, name in _COPYING)


def list_operands(
    access: Access, args: Sequence[Any], kwargs: dict[str, Any], out: Any
) -> tuple[list[Tensor], list[Tensor]]:
    """Return the tensors that a call reads, and those that it writes."""

    def select(arguments: Iterable[tuple[int, str]]) -> list[Tensor]:
        return list_tensors([args[index] if index < len(args) else kwargs.get(name) for index, name in arguments])

    written = select(access.written)
    results = [x for x in list_tensors([out]) if not any(x is target for target in written)]
    return select(access.read), written + results


def count_call_bytes(op: Any, read: Sequence[Tensor], written: Sequence[Tensor]) -> int:
    """Return the least memory traffic of a call: one access to each element that it uses."""
    inputs = list(map(count_bytes, read))
    outputs = sum(map(count_bytes, written))
    if op._opname in _GATHERING:
        inputs[0] = min(inputs[0], outputs)
    elif op._opname in _SCATTERING:
        inputs[0] = outputs = min(outputs, max(x.numel() for x in read[1:]) * read[0].element_size())
    return sum(inputs) + outputs


def count_bytes(x: Tensor) -> int:
    """Return the bytes of a tensor's distinct elements. Those of a distributed tensor are its local ones."""
    x = getattr(x, "_local_tensor", x)
    if x.layout is not torch.strided or x.is_nested:
        return (x._nnz() if x.is_sparse else x.numel()) * x.element_size()
    size = x.nbytes
    if not x.is_contiguous():
        for length, stride in zip(x.shape, x.stride(), strict=True):
            size //= 1 if stride else max(length, 1)
    return size


def list_tensors(values: Iterable[Any]) -> list[Tensor]:
    """Return the tensors in ``values`` and in its nested lists."""
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += list_tensors(value)
    return tensors
