"""Measurement of a rank's computation, by counting FLOPs or by timing its thread."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode, _get_current_dispatch_mode, _pop_mode_temporarily

from simdist.communication.descriptors import ComputeOp
from simdist.compute_types import to_matmul_dtype
from simdist.workloads.flops import FlopCounter, tensors_in
from simdist.workloads.flops.counter import find_formula, zero_flops
from simdist.workloads.flops.operation import Formula, make_operation

#: Namespaces of operators that communicate, copy or annotate.
_FREE_NAMESPACES = ("c10d", "_c10d_functional", "_c10d_functional_autograd", "_dtensor", "fsdp", "profiler")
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
        """Return the context in which to run an optimizer's step that has no closure."""
        return nullcontext()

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
    """Counts FLOPs with the formulas of :class:`FlopCounter`, but with as little work per operator as possible."""

    def __init__(self) -> None:
        self._mode = _CountingMode()
        self._update_bytes = 0.0

    def start(self, on_read: Callable[[], None]) -> None:
        self._mode.on_read = on_read
        self._mode.__enter__()  # type: ignore[no-untyped-call]  # it stays active until the process exits

    def take(self) -> list[ComputeOp]:
        counts, purpose, method = self._mode.flops, self.recorded_purpose, self.method
        if not (counts or self._update_bytes):
            return []
        ops = []
        for (factorizes, dtype), flops in counts.items():
            work = "training" if purpose in ("forward", "backward") else "factorisation" if factorizes else "products"
            ops.append(ComputeOp(flops, 0.0, purpose, "", purpose, work, to_matmul_dtype(dtype), method=method))
        if self._update_bytes:
            ops.append(ComputeOp(0.0, self._update_bytes, purpose, "", "update", "elementwise", "", 1, method))
        counts.clear()
        self._update_bytes = 0.0
        return ops

    @contextmanager
    def pause(self) -> Iterator[None]:
        with torch._C._DisableTorchDispatch():
            yield

    def add_update(self, memory_bytes: float) -> None:
        self._update_bytes += memory_bytes

    def watch_update(self, optimizer: torch.optim.Optimizer) -> AbstractContextManager[object]:
        """Stop counting during an elementwise update, which holds most of a step's operators."""
        has_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
        if type(optimizer) not in _ELEMENTWISE_OPTIMIZERS or has_hooks:
            return nullcontext()
        return _pop_mode_temporarily() if _get_current_dispatch_mode() is self._mode else nullcontext()

    def list_notes(self) -> list[str]:
        if not self._mode.unknown:
            return []
        names = ", ".join(sorted(self._mode.unknown))
        return [f"not counted: {names}; their FLOPs are taken as 0. launch.compute: measured includes them"]


class _CountingMode(TorchDispatchMode):
    """Sums FLOPs by (whether the operator is a factorization, dtype of its first input)."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.flops: dict[tuple[bool, torch.dtype], float] = defaultdict(float)
        self.unknown: set[str] = set()
        self.on_read: Callable[[], None] = lambda: None
        self._formulas: dict[Any, Formula | None] = {torch.ops.aten._local_scalar_dense.default: self._note_read}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def _note_read(self, operation: object) -> float:
        self.on_read()
        return 0.0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        for kind in types:
            if kind is FakeTensor:  # shape inference, which computes nothing
                return func(*args, **kwargs)
            if kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
                return NotImplemented  # a DTensor's operators on its local tensor come back to this mode
        try:
            formula = self._formulas[func]
        except KeyError:
            known = hasattr(func, "_schema") and (
                zero_flops if func.namespace in _FREE_NAMESPACES else find_formula(func)
            )
            formula = self._formulas[func] = known or None
        if formula is zero_flops:
            return func(*args, **kwargs)
        if formula is None:
            with FlopCounter() as counter:
                out = func(*args, **kwargs)
            flops = counter.flops
            self.unknown.update(counter.unknown)
        else:
            out = func(*args, **kwargs)
            try:
                flops = formula(make_operation(func, args, kwargs, out))
            except Exception:  # the formula does not support these arguments, such as nested tensors
                flops = 0.0
                self.unknown.add(func.name())
        if flops and not (x := next(tensors_in(args))).is_meta:
            self.flops["linalg" in func.name(), x.dtype] += flops
        return out
