"""Measurement of a rank's computation, by counting FLOPs or by timing its thread."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace

import torch

from simdist.communication.descriptors import ComputeOp
from simdist.compute_types import add_operators
from simdist.launcher.protocol import Caveat
from simdist.launcher.rank.compiled_regions import CompiledRegions
from simdist.launcher.rank.operator_counter import OperatorCounter

#: Optimizers whose updates are elementwise, and so have no FLOPs to count. A subclass may do more.
_ELEMENTWISE_OPTIMIZERS = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop)


class ComputeMeter(ABC):
    """Base class for the source of a rank's compute operations.

    Attributes:
        purpose: The phase that is running: ``forward``, ``backward`` or ``optimizer``.
        method: The name of the optimizer that is running.
        compresses: Whether a DDP communication hook is running, whose work is not part of the backward pass.
    """

    purpose, method, compresses = "forward", "", False

    @property
    def recorded_purpose(self) -> str:
        """The purpose of the computation that is running, as a scenario would record it."""
        return "grad_reduce" if self.compresses else self.purpose

    @abstractmethod
    def start(self, on_read: Callable[[], None]) -> None:
        """Begin to measure. ``on_read`` is called when the script reads a tensor's value, as with ``item()``."""

    @abstractmethod
    def take(self) -> list[ComputeOp]:
        """Return the computation since the last call."""

    @abstractmethod
    @contextmanager
    def pause(self) -> Iterator[None]:
        """Leave out what happens within the block, which is simdist's own work."""

    @abstractmethod
    def add_update(self, memory_bytes: float) -> None:
        """Add the elementwise part of an optimizer step, which reads and writes ``memory_bytes``."""

    def watch_update(self, optimizer: torch.optim.Optimizer) -> AbstractContextManager[object]:
        """Return the context in which to run an optimizer's step, apart from its closure."""
        return nullcontext()

    def take_caveats(self) -> tuple[Caveat, ...]:
        """Return the computation since the last call that may differ on a GPU."""
        return ()

    def list_notes(self) -> list[str]:
        """Return the limits of the measurement that the user should know."""
        return []


class ThreadTimeMeter(ComputeMeter):
    """Measures the CPU time of the main thread, and records it as the FLOPs that take the simulated device as long."""

    def __init__(self, flops_per_second: float) -> None:
        self._rate, self._seconds = flops_per_second, 0.0
        self._since: float | None = None

    def start(self, on_read: Callable[[], None]) -> None:
        self._since = time.thread_time()

    def _stop(self) -> bool:
        if self._since is None:
            return False
        self._seconds, self._since = self._seconds + time.thread_time() - self._since, None
        return True

    def take(self) -> list[ComputeOp]:
        with self.pause():
            seconds, self._seconds = self._seconds, 0.0
        op = ComputeOp(seconds * self._rate, 0.0, self.recorded_purpose, what="measured", method=self.method)
        return [op] if seconds else []

    @contextmanager
    def pause(self) -> Iterator[None]:
        was_running = self._stop()
        try:
            yield
        finally:
            if was_running:
                self._since = time.thread_time()

    def add_update(self, memory_bytes: float) -> None:
        """Do nothing, because the measured time includes it."""


class FlopMeter(ComputeMeter):
    """Counts the FLOPs of the main thread's operators."""

    def __init__(self, regions: CompiledRegions) -> None:
        self._counter = OperatorCounter(regions)
        self._update_bytes = 0.0

    def start(self, on_read: Callable[[], None]) -> None:
        self._counter.start(on_read)

    def take(self) -> list[ComputeOp]:
        counts, purpose, method = self._counter.flops, self.recorded_purpose, self.method
        skipped = self._counter.skipped_bytes
        if not (counts or skipped or self._update_bytes):
            return []
        ops = []
        for (factorizes, dtype), flops in counts.items():
            work = "training" if purpose in ("forward", "backward") else "factorisation" if factorizes else "products"
            op = ComputeOp(flops, 0.0, purpose, "", purpose, work, dtype, method=method)
            if work == "training":
                calls = self._counter.calls[factorizes, dtype]
                op = replace(op, operators=add_operators(call.scale(count) for call, count in calls.items()))
            ops.append(op)
        if self._update_bytes:
            ops.append(ComputeOp(0.0, self._update_bytes, purpose, "", "update", "elementwise", "", 1, method))
        if skipped:
            ops.append(ComputeOp(0.0, sum(skipped), purpose, "", "skipped", "elementwise", "", len(skipped), method))
        skipped.clear()
        counts.clear()
        self._counter.calls.clear()
        self._update_bytes = 0.0
        return ops

    @contextmanager
    def pause(self) -> Iterator[None]:
        with torch._C._DisableTorchDispatch(), self._counter.pause():
            yield

    def add_update(self, memory_bytes: float) -> None:
        self._update_bytes += memory_bytes

    def watch_update(self, optimizer: torch.optim.Optimizer) -> AbstractContextManager[object]:
        """Stop counting during an elementwise update, whose reads of its step counters would not wait for a GPU."""
        has_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
        if type(optimizer) not in _ELEMENTWISE_OPTIMIZERS or has_hooks:
            return nullcontext()
        return self._counter.pause()

    def take_caveats(self) -> tuple[Caveat, ...]:
        return self._counter.caveats.take()

    def list_notes(self) -> list[str]:
        notes = []
        if names := ", ".join(sorted(self._counter.unknown)):
            notes.append(f"not counted: {names}; their FLOPs are taken as 0. launch.compute: measured includes them")
        if names := ", ".join(sorted(self._counter.skipped)):
            notes.append(f"skipped GPU kernels, which take the time to read or write each operand once: {names}")
        return notes
