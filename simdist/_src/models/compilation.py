"""The use of ``torch.compile`` for the training passes, one repeated part of a model at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial
from typing import Any, cast

import torch
from torch import nn

#: The variants of one function that are kept. The methods of a study differ in their shapes, and some libraries' blocks
#: specialize on their index.
_VARIANTS = 128


def select_kernel[Function: Callable[..., Any]](function: Function, compiles: bool) -> Function:
    """Return ``function``, compiled if ``compiles`` is set. All blocks and runs of a process share the result."""
    return cast("Function", _compile(function)) if compiles else function


@cache
def _compile(function: Callable[..., Any]) -> Callable[..., Any]:
    # Dropout then draws the same numbers as without the compiler.
    return torch.compile(function, dynamic=False, options={"fallback_random": True})


def configure_compiler() -> AbstractContextManager[object]:
    """Return a context in which code that cannot be compiled runs eagerly, after a warning from torch."""
    from torch._dynamo import config  # takes seconds, which other runs need not pay

    return cast("AbstractContextManager[object]", config.patch(suppress_errors=True, recompile_limit=_VARIANTS))


@contextmanager
def compile_layers(layers: Iterable[nn.Module]) -> Iterator[None]:
    """Compile the ``forward`` of each layer inside the context. Their hooks run eagerly.

    A layer whose instance has its own ``forward`` stays as it is.
    """
    changed = [layer for layer in dict.fromkeys(layers) if "forward" not in vars(layer)]
    for layer in changed:
        vars(layer)["forward"] = partial(_compile(type(layer).forward), layer)
    try:
        yield
    finally:
        for layer in changed:
            del vars(layer)["forward"]
