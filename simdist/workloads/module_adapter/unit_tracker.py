"""Which unit of a module runs at any moment, forward and backward.

Forward it is the innermost unit whose call is under way. Backward it is the unit that made the autograd node that is
running: nodes are numbered as they are made, so that every call has an interval of numbers. Nodes that are made in the
backward pass itself (checkpoints run a segment again) are those of the unit that makes them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd import _get_sequence_nr  # type: ignore[attr-defined]  # torch exports it without saying so
from torch.utils._pytree import tree_leaves

ROOT = "root"


class CallPart(NamedTuple):
    """What a unit runs itself of one of its calls, up to the next call of another or the end.

    Attributes:
        call: number of its call, from 0.
        after: the (unit, call) within it that has ended before; None: it begins here.
    """

    unit: str
    call: int
    after: tuple[str, int] | None


class Owners:
    """Follows a module through its passes.

    Args:
        names: submodules that are units.

    Attributes:
        parts: of the forward pass, in order, and then what the backward pass calls again.
        calls: units in the order in which they were called.
        differentiated: (unit, call) to whose outputs a gradient has come.
    """

    def __init__(self, module: nn.Module, names: Sequence[str]) -> None:
        self.parts = [CallPart(ROOT, 0, None)]
        self.calls: list[str] = []
        self._calls: dict[str, int] = defaultdict(int)
        self.differentiated: set[tuple[str, int]] = set()
        self._module, self._names = module, names
        self._under_way: list[tuple[str, int]] = []
        # numbers of autograd nodes from which on they are of a part, ascending, and of which
        self._starts: list[int] = []
        self._owners: list[int] = []
        self._seen = 0
        self._latest = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the module meanwhile."""
        self._seen = _get_sequence_nr()
        hooks = []
        for name in self._names:
            unit = self._module.get_submodule(name)
            hooks.append(unit.register_forward_pre_hook(partial(self._enter, name), with_kwargs=True))
            # also where the call ends early, as that of a checkpoint that has found what it needs
            hooks.append(unit.register_forward_hook(partial(self._leave, name), always_call=True))
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()

    def latest(self) -> int:
        """Return the number of the part that ran last."""
        return self._latest

    def part(self) -> int:
        """Return the number of the part that runs, or whose way back does."""
        running = len(self.parts) - 1
        if not self._under_way:
            node = torch._C._current_autograd_node()
            running = running if node is None else self._of(node._sequence_nr())
        self._claim(running)
        self._latest = running
        return running

    def _claim(self, part: int) -> None:
        """Give the nodes that have been made since the last look to a part."""
        now = _get_sequence_nr()
        if now > self._seen:
            if not self._owners or self._owners[-1] != part:
                self._starts.append(self._seen)
                self._owners.append(part)
            self._seen = now

    def _of(self, number: int) -> int:
        place = bisect_right(self._starts, number)
        # what adds a gradient to a parameter's has no number: it belongs to what ran before
        return self._owners[place - 1] if place and number < self._seen else self._latest

    def _enter(self, name: str, _: nn.Module, args: Any, kwargs: Any) -> None:
        self.part()
        call = name, self._calls[name]
        self._calls[name] += 1
        self._under_way.append(call)
        self.parts.append(CallPart(*call, None))
        self.calls.append(name)

    def _leave(self, name: str, _: nn.Module, args: Any, output: Any) -> None:
        self.part()
        ended = self._under_way.pop()
        self.parts.append(CallPart(*(self._under_way[-1] if self._under_way else (ROOT, 0)), ended))
        for x in tree_leaves(output):
            if isinstance(x, Tensor) and x.requires_grad:
                x.register_hook(lambda grad: self.differentiated.add(ended))
