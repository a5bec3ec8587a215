"""Measurement of how far a backward pass has progressed when each gradient becomes ready."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

from torch import Tensor

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.models.flops.counter import FlopCounter


class BackwardSnapshot(NamedTuple):
    """Progress of a backward pass at the moment when a gradient became ready.

    Attributes:
        flops: Backward FLOPs so far, keyed by the ID of the model part that ran them.
        owner: ID of the model part that ran last.
    """

    flops: Mapping[int, float]
    owner: int


class Completions:
    """Recorder of the point in a backward pass at which each parameter's gradient becomes ready.

    Args:
        leaves: The parameters by name.
        counter: The FLOP counter of the backward pass.
        running: Function that returns the ID of the model part that is running.

    Attributes:
        seen: A snapshot for each gradient produced, in order of readiness.
    """

    def __init__(
        self, leaves: Mapping[str, Tensor], counter: FlopCounter, running: Callable[[], int] = lambda: 0
    ) -> None:
        self.seen: dict[str, BackwardSnapshot] = {}
        self._leaves, self._counter, self._running = leaves, counter, running

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Install the gradient hooks for the duration of the context."""
        # A leaf's hook fires once per backward call, after all contributions have been summed.
        with ExitStack() as hooks:
            for name, x in self._leaves.items():
                if x.requires_grad:
                    hooks.enter_context(x.register_hook(partial(self._record, name)))
            yield

    def _record(self, name: str, _: Tensor) -> None:
        # Reentrant checkpointing calls backward per segment, so a shared parameter can fire again. Keep the last.
        self.seen.pop(name, None)
        self.seen[name] = BackwardSnapshot(dict(self._counter.by_owner), self._running())

    def alone(self) -> dict[str, GradientReadiness]:
        """Return each gradient's size and the fraction of the whole backward pass's FLOPs done when it became ready."""
        total = self._counter.flops
        return {
            name: GradientReadiness(self._leaves[name].numel(), sum(snapshot.flops.values()) / total if total else 1.0)
            for name, snapshot in self.seen.items()
        }
