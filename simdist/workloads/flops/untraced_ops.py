"""What the operations of torch do not show: loops and branches as values, kernels compiled from them, work in numpy.

``torch.cond``, ``scan`` and their like hand functions to torch, which traces or compiles them where nobody sees the
operations; while we count, they run as the loops and branches that they stand for. Attention by ``flex_attention`` is
counted by its formula. Tensors that leave for another library are noted: what is done to them there cannot be counted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves

from simdist.workloads.flops.attention import attended

#: ways out of torch: numpy, and what others take tensors by
_EXITS = {
    torch.Tensor.numpy: "Tensor.numpy",
    torch.Tensor.__array__: "Tensor.numpy",
    torch.Tensor.__dlpack__: "Tensor.__dlpack__",
}


@contextmanager
def as_written() -> Iterator[None]:
    """Run compiled modules as they are written; where there are none, the compiler is not loaded for that."""
    if "torch._dynamo" in sys.modules:
        with torch.compiler.set_stance("force_eager"):
            yield
    else:
        yield


class Note(Protocol):
    """Takes a name, bytes, and FLOPs where they are known."""

    def __call__(self, name: str, size: float, flops: float | None = None) -> None: ...


class Outside(TorchFunctionMode):
    """Calls ``note`` for work that no operation of torch shows."""

    def __init__(self, note: Note) -> None:
        super().__init__()
        self._note = note

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if isinstance(func, torch._ops.HigherOrderOperator):
            return self._higher_order(func, args, kwargs)
        if func in _EXITS and args[0].is_floating_point():
            # indices and masks leave for bookkeeping
            self._note(_EXITS[func], float(args[0].numel() * args[0].element_size()))
        return func(*args, **kwargs)

    def _higher_order(self, func: Any, args: Any, kwargs: Any) -> Any:
        name = func.name()
        plain = _WRITTEN_OUT.get(name)
        # the compiler, which would have compiled what is run here, must not compile the counter with it
        if plain is not None:
            with self:
                return torch.compiler.disable(plain)(*args)
        # its kernel is compiled, or made of operations that do more than it stands for
        with _disable_current_modes():
            out = torch.compiler.disable(func)(*args, **kwargs)
        size = sum(x.numel() * x.element_size() for x in tree_leaves((args, out)) if isinstance(x, Tensor))
        self._note(f"higher_order::{name}", float(size), _flex(name, args))
        return out


def _flex(name: str, args: Any) -> float | None:
    """Return the FLOPs of ``flex_attention``, all scores counted, or None for all else."""
    if name == "flex_attention":
        return attended(*args[:3])
    return 2 * attended(*args[:3]) if name == "flex_attention_backward" else None


def _cond(which: Any, true: Callable[..., Any], false: Callable[..., Any], given: Any) -> Any:
    return (true if which else false)(*given)


def _while(goes_on: Callable[..., Any], body: Callable[..., Any], carried: Any, given: Any) -> Any:
    while goes_on(*carried, *given):
        carried = body(*carried, *given)
    return carried


def _map(function: Callable[..., Any], stacks: Any, given: Any) -> Any:
    results = [tree_leaves(function(*one, *given)) for one in zip(*stacks, strict=True)]
    return tuple(torch.stack(parts) for parts in zip(*results, strict=True))


def _scan(function: Callable[..., Any], carried: Any, stacks: Any, *rest: Any) -> Any:
    """Carry along dimension 0; torch 2.6 hands over which, and whether backwards, before the other arguments."""
    *how, given = rest
    dim, backwards = how or (0, False)
    results = []
    steps = range(stacks[0].shape[dim])
    for step in reversed(steps) if backwards else steps:
        out = tree_leaves(function(*carried, *(x.select(dim, step) for x in stacks), *given))
        carried, made = out[: len(carried)], out[len(carried) :]
        results.append(made)
    if backwards:
        results.reverse()
    return [*carried, *(torch.stack(parts) for parts in zip(*results, strict=True))]


#: by torch's names
_WRITTEN_OUT: dict[str, Callable[..., Any]] = {"cond": _cond, "while_loop": _while, "map_impl": _map, "scan": _scan}
