"""FLOP counting for work that bypasses the dispatcher: control-flow operators, compiled kernels and NumPy.

``torch.cond``, ``scan`` and similar operators trace or compile their function arguments, which hides the operations
inside. While counting, they run as plain Python branches and loops instead. ``flex_attention`` is counted by formula.
Tensors exported to another library are recorded as uncounted work.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves

from simdist._src.base.compute_types import PassOperators
from simdist._src.models.flops.attention import attention_flops
from simdist._src.models.flops.operator_kinds import describe_attention
from simdist._src.models.fused_kernel_memory import replace_globals

#: Methods that export a tensor to another library, with the name to report.
_EXPORT_METHODS = {
    torch.Tensor.numpy: "Tensor.numpy",
    torch.Tensor.__array__: "Tensor.numpy",
    torch.Tensor.__dlpack__: "Tensor.__dlpack__",
}


@contextmanager
def as_written() -> Iterator[None]:
    """Run ``torch.compile``-d code eagerly inside the context, without importing the compiler if it is not loaded."""
    if "torch._dynamo" in sys.modules:
        with torch.compiler.set_stance("force_eager"):
            yield
    else:
        yield


class RecordWork(Protocol):
    """Callback that records an operation's name, bytes moved, FLOPs (None if unknown) and kind."""

    def __call__(
        self, name: str, size: float, flops: float | None = None, operators: PassOperators | None = None
    ) -> None: ...


class UntracedOpsMode(TorchFunctionMode):
    """Torch function mode that reports work bypassing PyTorch's dispatcher to the callback ``note``.

    Args:
        attend: Runs in place of ``F.scaled_dot_product_attention``, which is one kernel on a GPU but reaches the
            dispatcher in pieces on other devices.
    """

    def __init__(self, note: RecordWork, attend: Callable[..., Tensor] = F.scaled_dot_product_attention) -> None:
        super().__init__()
        self._note = note
        self._attend = attend

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if isinstance(func, torch._ops.HigherOrderOperator):
            return self._higher_order(func, args, kwargs)
        if func is F.scaled_dot_product_attention:
            return self._attend(*args, **kwargs)
        if func is F.multi_head_attention_forward:
            return replace_globals(func, scaled_dot_product_attention=self._attend)(*args, **kwargs)
        if func in _EXPORT_METHODS and args[0].is_floating_point():
            # Integer and boolean tensors are usually exported for bookkeeping, not for computation.
            self._note(_EXPORT_METHODS[func], float(args[0].numel() * args[0].element_size()))
        return func(*args, **kwargs)

    def _higher_order(self, func: Any, args: Any, kwargs: Any) -> Any:
        name = func.name()
        plain = _EAGER_IMPLS.get(name)
        # Disable the compiler, which would otherwise trace the FLOP counter along with the user's function.
        if plain is not None:
            with self:
                return torch.compiler.disable(plain)(*args)
        # Hide the operator's internals: they are compiled, or decompose into more work than the real kernel does.
        with _disable_current_modes():
            out = torch.compiler.disable(func)(*args, **kwargs)
        size = sum(x.numel() * x.element_size() for x in tree_leaves((args, out)) if isinstance(x, Tensor))
        operators = _describe_flex(args[0], args[1], args[2], args[4]) if name == "flex_attention" else None
        self._note(f"higher_order::{name}", float(size), _flex(name, args), operators)
        return out


def _flex(name: str, args: Any) -> float | None:
    """Return the FLOPs of ``flex_attention`` including masked scores, or None for any other operator."""
    if name == "flex_attention":
        return attention_flops(*args[:3])
    return 2 * attention_flops(*args[:3]) if name == "flex_attention_backward" else None


def _describe_flex(query: Tensor, key: Tensor, value: Tensor, block_mask: tuple[Any, ...]) -> PassOperators:
    """Describe ``flex_attention`` by the blocks that its mask keeps, or by all if the mask has no values."""
    partial_blocks, indices, full_blocks = block_mask[2:5]
    share = 1.0
    if not indices.is_meta:
        with _disable_current_modes():
            kept = partial_blocks if full_blocks is None else partial_blocks + full_blocks
            share = int(kept.sum()) / indices.numel()
    return describe_attention(query, key, value, attention_flops(query, key, value), share)


def _cond(predicate: Any, true: Callable[..., Any], false: Callable[..., Any], operands: Any) -> Any:
    return (true if predicate else false)(*operands)


def _while(condition: Callable[..., Any], body: Callable[..., Any], carried: Any, operands: Any) -> Any:
    while condition(*carried, *operands):
        carried = body(*carried, *operands)
    return carried


def _map(function: Callable[..., Any], stacks: Any, operands: Any) -> Any:
    results = [tree_leaves(function(*slices, *operands)) for slices in zip(*stacks, strict=True)]
    return tuple(torch.stack(parts) for parts in zip(*results, strict=True))


def _scan(function: Callable[..., Any], carried: Any, stacks: Any, *rest: Any) -> Any:
    """Run ``scan`` as a Python loop. Torch 2.6 passes ``dim`` and ``reverse`` before the additional inputs."""
    *options, operands = rest
    dim, reverse = options or (0, False)
    results = []
    steps = range(stacks[0].shape[dim])
    for step in reversed(steps) if reverse else steps:
        out = tree_leaves(function(*carried, *(x.select(dim, step) for x in stacks), *operands))
        carried, outputs = out[: len(carried)], out[len(carried) :]
        results.append(outputs)
    if reverse:
        results.reverse()
    return [*carried, *(torch.stack(parts) for parts in zip(*results, strict=True))]


#: Eager implementations by higher-order operator name.
_EAGER_IMPLS: dict[str, Callable[..., Any]] = {"cond": _cond, "while_loop": _while, "map_impl": _map, "scan": _scan}
