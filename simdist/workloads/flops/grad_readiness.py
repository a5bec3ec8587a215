"""When gradients are complete: what a backward pass has done by then, watched on a real one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from torch import Tensor

from simdist.compute_types import Gradient
from simdist.workloads.flops.counter import FlopCounter


class Sight(NamedTuple):
    """A backward pass when a gradient was complete: FLOPs so far by owner, and the owner that ran last."""

    flops: Mapping[int, float]
    owner: int


class Completions:
    """Watches the gradients of leaves during a backward pass.

    Args:
        leaves: by name.
        counter: of the FLOPs of that pass.
        running: returns the owner that runs.

    Attributes:
        seen: of each gradient that there was, in order.
    """

    def __init__(
        self, leaves: Mapping[str, Tensor], counter: FlopCounter, running: Callable[[], int] = lambda: 0
    ) -> None:
        self.seen: dict[str, Sight] = {}
        self._leaves, self._counter, self._running = leaves, counter, running

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch meanwhile."""
        # a leaf's hook runs once, with the sum of all that flows back to it
        hooks = [x.register_hook(partial(self._note, name)) for name, x in self._leaves.items() if x.requires_grad]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()

    def _note(self, name: str, _: Tensor) -> None:
        # where a checkpoint differentiates its segments by itself, a shared parameter comes by more than once
        self.seen.pop(name, None)
        self.seen[name] = Sight(dict(self._counter.by_owner), self._running())

    def alone(self) -> dict[str, Gradient]:
        """Return the gradients of what is one stretch of one unit."""
        whole = self._counter.flops
        return {
            name: Gradient(self._leaves[name].numel(), sum(sight.flops.values()) / whole if whole else 1.0)
            for name, sight in self.seen.items()
        }
