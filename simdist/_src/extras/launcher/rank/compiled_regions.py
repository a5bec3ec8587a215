"""The parts of a script that are under ``torch.compile``, which a launch runs eagerly."""

from __future__ import annotations

import functools
import threading
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch


def iter_nodes_since(roots: Iterable[Any], first: int) -> Iterator[Any]:
    """Yield the autograd nodes that lead to the nodes ``roots``, from the sequence number ``first`` on, once each."""
    pending = list(roots)
    visited = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in visited and node._sequence_nr() >= first:
            visited.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
            yield node


class NodeRanges:
    """Blocks of a thread's code, and the autograd nodes that they have created."""

    def __init__(self) -> None:
        self.is_inside = False
        self._first = 0
        #: Autograd's sequence numbers at which blocks began and ended, in turn.
        self._bounds = array("Q")

    @property
    def is_active(self) -> bool:
        """Whether a block is running, or one of its nodes."""
        if self.is_inside:
            return True
        node = torch._C._current_autograd_node() if self._bounds else None
        return node is not None and bisect_right(self._bounds, node._sequence_nr()) % 2 == 1

    @property
    def has_nodes(self) -> bool:
        """Whether a block is running, and autograd has recorded any of it."""
        return self.is_inside and torch._C._autograd._get_sequence_nr() > self._first

    @contextmanager
    def record(self) -> Iterator[None]:
        """Add the ``with`` block, unless it is within another."""
        if self.is_inside:
            yield
            return
        self._first = torch._C._autograd._get_sequence_nr()
        self.is_inside = True
        try:
            yield
        finally:
            if self.has_nodes:
                self._bounds.extend((self._first, torch._C._autograd._get_sequence_nr()))
            self.is_inside = False


class CompiledRegions(NodeRanges):
    """Follows the calls of compiled modules and functions, and their backward passes.

    Attributes:
        used: Whether the script has compiled anything.
        on_exit: Called with the results of each outermost region.
    """

    def __init__(self) -> None:
        super().__init__()
        self.used = False
        self.on_exit: Callable[[Any], None] = lambda results: None

    def install(self) -> None:
        """Wrap ``torch.compile``, which also serves ``Module.compile`` and the decorator with options."""
        original = torch.compile

        @functools.wraps(original)
        def compile_and_follow(model: Any = None, **options: Any) -> Any:
            compiled = original(model, **options)
            if model is None or options.get("disable") or options.get("backend") in ("eager", "aot_eager"):
                return compiled
            self.used = True
            return self._follow(compiled)

        torch.compile = compile_and_follow

    def _follow(self, compiled: Any) -> Any:
        if isinstance(compiled, type):
            return compiled
        if isinstance(compiled, torch.nn.Module):
            # This is where Module.compile puts its result. Copies and pickles leave it out.
            compiled._compiled_call_impl = self._follow(lambda *args, **kwargs: compiled._call_impl(*args, **kwargs))
            return compiled

        @functools.wraps(compiled)
        def run(*args: Any, **kwargs: Any) -> Any:
            if self.is_inside or threading.current_thread() is not threading.main_thread():
                return compiled(*args, **kwargs)
            with self.record():
                results = compiled(*args, **kwargs)
            self.on_exit(results)
            return results

        return run
