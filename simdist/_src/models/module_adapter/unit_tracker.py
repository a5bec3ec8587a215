"""Attribution of each forward and backward operation to an FSDP unit.

A forward operation belongs to the innermost unit being called. A backward operation belongs to the unit that created
the running autograd node. Autograd numbers nodes sequentially, so each call owns an interval of sequence numbers. Nodes
created during the backward pass (checkpoint recomputation) belong to the unit being recomputed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd import _get_sequence_nr  # type: ignore[attr-defined]  # torch exports it without saying so
from torch.utils._pytree import tree_leaves

ROOT = "root"


class CallPart(NamedTuple):
    """An uninterrupted part of one call to an FSDP unit, which lasts until a nested unit is called or it returns.

    Attributes:
        call: Zero-based index among the calls of this unit.
        after: The nested (unit, call index) that returned just before this part, or None for the call's first part.
    """

    unit: str
    call: int
    after: tuple[str, int] | None


class UnitTracker:
    """Tracker that uses module hooks to identify the running FSDP unit during forward and backward passes.

    Args:
        names: Names of the submodules that are units.

    Attributes:
        parts: The uninterrupted pieces of unit calls in forward order, followed by those recomputed during the backward
            pass.
        calls: Unit names in call order.
        differentiated: The (unit, call index) pairs whose outputs received a gradient.
    """

    def __init__(self, module: nn.Module, names: Sequence[str]) -> None:
        self.parts = [CallPart(ROOT, 0, None)]
        self.calls: list[str] = []
        self._call_counts: dict[str, int] = defaultdict(int)
        self.differentiated: set[tuple[str, int]] = set()
        self._module, self._names = module, names
        self._call_stack: list[tuple[str, int]] = []
        # Autograd nodes numbered from _starts[i] up to _starts[i + 1] belong to part _owners[i].
        self._starts: list[int] = []
        self._owners: list[int] = []
        self._seen = 0
        #: The index in :attr:`parts` of the piece of an FSDP unit's call that ran most recently.
        self.latest_part = 0

    @contextmanager
    def track(self) -> Iterator[None]:
        """Install the tracking hooks for the duration of the context."""
        self._seen = _get_sequence_nr()
        with ExitStack() as hooks:
            for name in self._names:
                unit = self._module.get_submodule(name)
                hooks.enter_context(unit.register_forward_pre_hook(partial(self._enter, name), with_kwargs=True))
                # always_call: checkpoint recomputation stops early by raising an exception.
                hooks.enter_context(unit.register_forward_hook(partial(self._leave, name), always_call=True))
            yield

    def current_part(self) -> int:
        """Return the index in :attr:`parts` of the piece of an FSDP unit's call now running, forward or backward."""
        running = len(self.parts) - 1
        if not self._call_stack:
            node = torch._C._current_autograd_node()
            running = running if node is None else self._part_of_node(node._sequence_nr())
        self._claim(running)
        self.latest_part = running
        return running

    def _claim(self, part: int) -> None:
        """Attribute the autograd nodes created since this method last ran to the entry ``part`` of :attr:`parts`."""
        now = _get_sequence_nr()
        if now > self._seen:
            if not self._owners or self._owners[-1] != part:
                self._starts.append(self._seen)
                self._owners.append(part)
            self._seen = now

    def _part_of_node(self, sequence_nr: int) -> int:
        index = bisect_right(self._starts, sequence_nr)
        # AccumulateGrad nodes have no regular sequence number; attribute them to the part that ran last.
        return self._owners[index - 1] if index and sequence_nr < self._seen else self.latest_part

    def _enter(self, name: str, _: nn.Module, args: Any, kwargs: Any) -> None:
        self.current_part()
        call = name, self._call_counts[name]
        self._call_counts[name] += 1
        self._call_stack.append(call)
        self.parts.append(CallPart(*call, None))
        self.calls.append(name)

    def _leave(self, name: str, _: nn.Module, args: Any, output: Any) -> None:
        self.current_part()
        ended = self._call_stack.pop()
        self.parts.append(CallPart(*(self._call_stack[-1] if self._call_stack else (ROOT, 0)), ended))
        for x in tree_leaves(output):
            if isinstance(x, Tensor) and x.requires_grad:
                x.register_hook(lambda grad: self.differentiated.add(ended))
