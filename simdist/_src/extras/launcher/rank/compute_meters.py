"""Measurement of a rank's computation, by counting FLOPs and bytes or by timing its thread."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace

import torch

from simdist._src.base.compute_types import MatmulDtype, PassOperators, add_operators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.operator_model import get_item_bytes
from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.extras.launcher.protocol import Caveat
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.operator_counter import OperatorCounter
from simdist._src.extras.launcher.rank.traffic_counter import Traffic
from simdist._src.extras.launcher.rank.traffic_reuse import RECOUNT_INTERVAL, TrafficReuse

#: The purpose of work that belongs to no pass, optimizer or hook, such as clipping or a script's own compression.
_OUTSIDE_PASSES = "script"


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

    def describe_sum(self, size: int) -> list[ComputeOp]:
        """Return what autograd's sum of two gradients would cost at this point, given its bytes."""
        return []

    def watch_update(self, optimizer: torch.optim.Optimizer) -> AbstractContextManager[object]:
        """Return the context in which to run the step of one of torch's elementwise optimizers."""
        return nullcontext()

    @property
    def can_reuse(self) -> bool:
        """Whether :meth:`reuse_counts` has an effect at this point."""
        return False

    def reuse_counts(self, subject: Hashable, may_branch: bool = False) -> AbstractContextManager[object]:
        """Return the context for work that repeats; see :meth:`TrafficReuse.cover`."""
        return nullcontext()

    def end_step(self, is_new: bool) -> tuple[Caveat, ...]:
        """End a step. If it is unlike the earlier steps, return its computation that may differ on a GPU."""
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

    def take(self) -> list[ComputeOp]:
        with self.pause():
            seconds, self._seconds = self._seconds, 0.0
        op = ComputeOp(seconds * self._rate, 0.0, self.recorded_purpose, what="measured", method=self.method)
        return [op] if seconds else []

    @contextmanager
    def pause(self) -> Iterator[None]:
        since = self._since
        if since is not None:
            self._seconds = self._seconds + time.thread_time() - since
            self._since = None
        try:
            yield
        finally:
            if since is not None:
                self._since = time.thread_time()


class FlopMeter(ComputeMeter):
    """Counts the FLOPs and the memory traffic of the main thread's operators.

    Args:
        needs_mode: Returns whether the dispatch mode has other work than counting, so that it must always run.
    """

    def __init__(self, regions: CompiledRegions, needs_mode: Callable[[], bool]) -> None:
        self._regions = regions
        self._needs_mode = needs_mode
        self._counter = OperatorCounter(regions)
        self._reuse = TrafficReuse(self._counter)

    def start(self, on_read: Callable[[], None]) -> None:
        self._counter.start(on_read)

    def take(self) -> list[ComputeOp]:
        counter = self._counter
        ops = [self._describe_products(factorizes, dtype) for factorizes, dtype in counter.flops]
        traffic = self._reuse.take((self.recorded_purpose, *ops))
        counter.caveats.add_score_traffic(traffic.score_bytes)
        ops += self._describe_traffic(traffic)
        if skipped := counter.skipped_bytes:
            purpose = self.recorded_purpose
            ops.append(
                ComputeOp(0.0, sum(skipped), purpose, "", "skipped", "elementwise", "", len(skipped), self.method)
            )
        skipped.clear()
        counter.flops.clear()
        counter.calls.clear()
        return ops

    def _describe_products(self, factorizes: bool, dtype: MatmulDtype) -> ComputeOp:
        purpose = self.recorded_purpose
        calls = self._counter.calls[factorizes, dtype]
        operators = add_operators(call.scale(count) for call, count in calls.items())
        op = ComputeOp(
            self._counter.flops[factorizes, dtype], 0.0, purpose, "", purpose, format=dtype, method=self.method
        )
        if purpose in PASSES:
            return replace(op, operators=operators)
        assert operators is not None
        size = operators.operands * get_item_bytes(dtype)
        return replace(op, work="factorisation" if factorizes else "products", memory_bytes=size, kernels=calls.total())

    def _describe_traffic(self, traffic: Traffic) -> Iterator[ComputeOp]:
        """Yield the operations without FLOPs, in the order of their ``what``."""
        purpose = self.recorded_purpose
        size = traffic.other_bytes
        if traffic.copied_bytes:
            yield ComputeOp(0.0, traffic.copied_bytes, _OUTSIDE_PASSES, "", "copy", "host_copy")
        if purpose not in PASSES:
            size += traffic.pass_bytes
        elif traffic.pass_bytes:
            yield describe_pass_traffic(purpose, traffic.pass_bytes)
        if size:
            kernels = 1 if self._counter.is_updating else traffic.kernels
            purpose = _OUTSIDE_PASSES if purpose in PASSES else purpose
            yield ComputeOp(0.0, size, purpose, "", "elementwise", "elementwise", "", kernels, self.method)

    @contextmanager
    def pause(self) -> Iterator[None]:
        with torch._C._DisableTorchDispatch(), self._counter.pause():
            yield

    def describe_sum(self, size: int) -> list[ComputeOp]:
        return [] if self._regions.is_active else [describe_pass_traffic("backward", size)]

    @contextmanager
    def watch_update(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Count an elementwise update as on a GPU, where it has few kernels and its counters need no waits."""
        self._counter.is_updating = True
        updated = tuple(param.grad is not None for group in optimizer.param_groups for param in group["params"])
        try:
            with self.reuse_counts((id(optimizer), updated)):
                yield
        finally:
            self._counter.is_updating = False

    @property
    def can_reuse(self) -> bool:
        return self._reuse.is_available and not self._needs_mode()

    def reuse_counts(self, subject: Hashable, may_branch: bool = False) -> AbstractContextManager[object]:
        return self._reuse.cover(subject, may_branch) if self.can_reuse else nullcontext()

    def end_step(self, is_new: bool) -> tuple[Caveat, ...]:
        caveats = self._counter.caveats.describe() if is_new else ()
        self._counter.caveats.clear()
        self._reuse.end_step()
        return caveats

    def list_notes(self) -> list[str]:
        notes = []
        if self._reuse.has_missed:
            notes.append(
                f"a pass changed although the shapes of its inputs did not, so up to {RECOUNT_INTERVAL} steps have "
                "the elementwise traffic of earlier ones; later steps were counted in full"
            )
        if names := ", ".join(sorted(self._counter.unknown)):
            notes.append(f"not counted: {names}; their FLOPs are taken as 0. launch.compute: measured includes them")
        if names := ", ".join(sorted(self._counter.skipped)):
            notes.append(f"skipped GPU kernels, which take the time to read or write each operand once: {names}")
        return notes


def describe_pass_traffic(purpose: str, size: int) -> ComputeOp:
    """Return the operation for ``size`` bytes of a pass's operators that have no FLOPs."""
    return ComputeOp(0.0, 0.0, purpose, "", "eager", operators=PassOperators(eager_bytes=float(size)))
