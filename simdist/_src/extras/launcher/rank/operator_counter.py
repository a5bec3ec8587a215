"""Counting of a script's FLOPs and memory traffic.

The operators that may have FLOPs get a Python kernel under the dispatch key ``BackendSelect``. Every call passes that
key, after autograd, autocast and tensor subclasses have reduced it to operators on local tensors, and so do the calls
within other kernels. The launch's dispatch mode passes all operators to :func:`count_traffic`.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch.library import Library

from simdist._src.base.compute_types import MatmulDtype, PassOperators, to_matmul_dtype
from simdist._src.extras.launcher.protocol import CaveatKind
from simdist._src.extras.launcher.rank.caveat_tracker import CaveatTracker, CountedCall
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.traffic_counter import TrafficCounter
from simdist._src.models.flops import tensors_in
from simdist._src.models.flops.counter import FORMULAS, find_formula, zero_flops
from simdist._src.models.flops.operator_kinds import computes_gradient, describe_call
from simdist._src.models.flops.recurrent import RECURRENT_FORMULAS
from simdist._src.worker.counting.convolutions import CONVOLUTION_FORMULAS
from simdist._src.worker.counting.operation import Formula, Operation, get_formula_name, make_operation

_KEY = "BackendSelect"
_LATER_KEYS = torch._C._dispatch_keyset_full_after(torch._C.DispatchKey.BackendSelect)
#: Namespaces of operators that communicate, copy or annotate, or that only call others.
_FREE_NAMESPACES = (
    *("c10d", "c10d_functional", "_c10d_functional", "_c10d_functional_autograd", "_dtensor", "fsdp"),
    *("profiler", "prims"),
)
_ITEM, _READ = torch.ops.aten.item.default, torch.ops.aten._local_scalar_dense.default
#: A frequent operator that has FLOPs only in the backward pass of these rare ones, and is intercepted after them.
_MUL = torch.ops.aten.mul.Tensor
_VECTOR_PRODUCTS = {getattr(torch.ops.aten, name).default for name in ("mv", "addmv", "dot", "vdot")}
#: Most calls are to these.
_MATRIX_PRODUCTS = {getattr(torch.ops.aten, name).default for name in ("mm", "addmm", "bmm")}
#: Unfused attention consists of these.
_BATCHED_PRODUCTS = {torch.ops.aten.bmm.default, torch.ops.aten.baddbmm.default}
_SOFTMAXES = {torch.ops.aten._softmax.default, torch.ops.aten._safe_softmax.default}
_DENSE_CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU).raw_repr()
_get_precision = torch._C._get_fp32_precision_getter
#: Looked up at an operator's first call, by when a script has registered the formulas of its own operators.
_get_formula = cache(find_formula)


class _ThreadState(threading.local):
    counter: OperatorCounter | None = None


_state = _ThreadState()


class OperatorCounter:
    """Sums the FLOPs and the traffic of one thread.

    Attributes:
        flops: The sums by (whether the operator is a factorization, dtype in which a GPU would run it).
        calls: For the same keys, how often each distinct call ran.
        unknown: The names of the operators that ran without a formula.
        skipped: The names of the GPU kernels that did not run.
        skipped_bytes: The memory traffic of each of their calls.
        is_updating: Whether one of torch's elementwise optimizers is running, whose step counters are on the host.
    """

    def __init__(self, regions: CompiledRegions) -> None:
        self._regions = regions
        self.flops: dict[tuple[bool, MatmulDtype], float] = defaultdict(float)
        self.calls: dict[tuple[bool, MatmulDtype], Counter[PassOperators]] = defaultdict(Counter)
        self.unknown: set[str] = set()
        self.skipped: set[str] = set()
        self.skipped_bytes: list[int] = []
        self.caveats = CaveatTracker()
        self.traffic = TrafficCounter(regions, self.caveats)
        self.is_updating = False

    def start(self, on_read: Callable[[], None]) -> None:
        """Count the calling thread's operators, and call ``on_read`` when it reads a tensor's value."""
        register_kernels()
        self._on_read, _state.counter = on_read, self

    @staticmethod
    @contextmanager
    def pause() -> Iterator[None]:
        """Leave out the calling thread's operators within the block."""
        previous, _state.counter = _state.counter, None
        try:
            yield
        finally:
            _state.counter = previous

    def run(self, op: Any, keys: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run the kernel that the dispatch ``keys`` select, and count it."""
        if (formula := _get_formula(op)) is None:
            before = sum(self.flops.values())
            out = _run_kernel(op, keys, args, kwargs)
            if sum(self.flops.values()) == before:  # otherwise it is made of operators that have formulas
                self.unknown.add(op._schema.name)
            return out
        if op in _VECTOR_PRODUCTS:
            _register_kernel(_MUL)
        _state.counter = None  # the formula covers whatever the kernel calls
        try:
            out = _run_kernel(op, keys, args, kwargs)
            flops = self._apply(formula, op, args, kwargs, out)
        finally:
            _state.counter = self
        if flops and not next(tensors_in(args)).is_meta:
            self._add(op, args, kwargs, out, flops)
        return out

    def _apply(self, formula: Formula, op: Any, args: Any, kwargs: dict[str, Any], out: Any) -> float:
        # Autograd turns a script's item() into _READ, so one that arrives is a CPU kernel's, or has no autograd.
        if (op is _READ or (op is _ITEM and torch.is_inference_mode_enabled())) and not self.is_updating:
            self._on_read()
        if op in _SOFTMAXES:
            self.caveats.add_softmax(args[0])
        try:
            return formula(make_operation(op, args, kwargs, out))
        except Exception:  # the formula does not support these arguments, such as nested tensors
            self.unknown.add(op.name())
            return 0.0

    def _add(self, op: Any, args: Any, kwargs: dict[str, Any], out: Any, flops: float) -> None:
        call = self._describe(op, args, make_operation(op, args, kwargs, out), flops)
        self._add_call(call, (*args[-2:], out) if op in _BATCHED_PRODUCTS else ())

    def _describe(self, op: Any, args: Any, operation: Operation, flops: float) -> CountedCall:
        operators = describe_call(op, operation, flops, computes_gradient())
        operators = operators.mark_compiled() if self._regions.is_active else operators.mark_eager()
        family = _classify_precision(op)
        return CountedCall(family is None, find_format(op, args), flops, operators, family in ("conv", "rnn"))

    def _add_call(self, call: CountedCall, batched: Sequence[torch.Tensor]) -> None:
        factorizes, format, flops, operators, _ = call
        self.flops[factorizes, format] += flops
        self.calls[factorizes, format][operators] += 1
        if not factorizes:
            self.caveats.add_product(call, batched)


def find_format(op: Any, args: Any) -> MatmulDtype:
    """Return the dtype in which a GPU would run an operator, under the script's current TF32 flags."""
    # The first argument of these is only added to the product, and may be wider than its factors.
    first = args[1] if op._opname in ("addmm", "baddbmm") else args[0]
    dtype = (first if isinstance(first, torch.Tensor) else next(tensors_in(args))).dtype
    if dtype is not torch.float32:
        return to_matmul_dtype(dtype)
    flag = _classify_precision(op)
    return "tf32" if flag and _get_precision("cuda", flag) == "tf32" else "float32"


@cache
def _classify_precision(op: Any) -> str | None:
    """Return which TF32 flag governs an operator, or None for a factorization. cuDNN's two are on by default."""
    name = get_formula_name(op)
    if "linalg" in name:
        return None
    return "conv" if name in CONVOLUTION_FORMULAS else "rnn" if name in RECURRENT_FORMULAS else "matmul"


def count_kernel(name: str, kind: CaveatKind, memory_bytes: int) -> None:
    """Count a GPU kernel of the calling thread that did not run, and of which only the operands are known."""
    if (counter := _state.counter) is not None:
        counter.skipped.add(name)
        counter.skipped_bytes.append(memory_bytes)
        counter.caveats.add_skipped(kind, memory_bytes)


def count_traffic(op: Any, args: Any, kwargs: dict[str, Any], out: Any, has_places: bool) -> None:
    """Count the memory traffic of an operator of the calling thread; see :meth:`TrafficCounter.add`."""
    if (counter := _state.counter) is not None:
        counter.traffic.add(op, args, kwargs, out, has_places)


def is_traffic_counted() -> bool:
    """Return whether the calling thread's operators count at this point."""
    return _state.counter is not None and not _state.counter.traffic.is_hidden


def count_fused_kernel(size: int, inputs: Sequence[torch.Tensor]) -> None:
    """Count a kernel of the calling thread that reads and writes ``size`` bytes, in place of hidden operators."""
    if (counter := _state.counter) is not None:
        counter.traffic.add_kernel(size, inputs)


@contextmanager
def hide_traffic() -> Iterator[None]:
    """Leave out the traffic of the calling thread's operators within the block, and of their gradient formulas."""
    with nullcontext() if _state.counter is None else _state.counter.traffic.hidden.record():
        yield


def holds_scores(x: torch.Tensor) -> bool:
    """Return whether ``x`` has the shape of the scores of unfused attention in the calling thread."""
    return _state.counter is not None and _state.counter.caveats.holds_scores(x)


def count_skipped(op: Any, args: Any, kwargs: dict[str, Any], out: Any) -> float:
    """Count an operator of the calling thread whose kernel did not run, and return its FLOPs."""
    counter, formula = _state.counter, _get_formula(op)
    if counter is None or (formula is zero_flops and op is not _READ and op not in _SOFTMAXES):
        return 0.0
    if formula is None:
        counter.unknown.add(op._schema.name)
        return 0.0
    with counter.pause():
        if flops := counter._apply(formula, op, args, kwargs, out):
            counter._add(op, args, kwargs, out, flops)
    return flops


@cache
def register_kernels() -> None:
    """Intercept the operators that may have FLOPs in this process, including those that are defined later."""
    for name in torch._C._dispatch_get_all_op_names():
        namespace, _, rest = name.partition("::")
        # Others are rarely used, so they wait until they are looked up.
        if namespace == "aten" or rest.partition(".")[0] in vars(getattr(torch.ops, namespace)):
            _intercept(getattr(getattr(torch.ops, namespace), rest.partition(".")[0], None), rest.partition(".")[2])
    packets: Any = torch._ops._OpNamespace
    look_up = packets.__getattr__

    def look_up_and_intercept(namespace: Any, name: str) -> Any:
        packet = look_up(namespace, name)
        for overload in packet.overloads() if isinstance(packet, torch._ops.OpOverloadPacket) else ():
            _intercept(packet, overload)
        return packet

    packets.__getattr__ = look_up_and_intercept


def _intercept(packet: Any, overload: str) -> None:
    op = getattr(packet, overload or "default", None)
    if op is None or op.namespace in _FREE_NAMESPACES or not torch._C._dispatch_has_kernel(op.name()):
        return
    has_kernel: Any = partial(torch._C._dispatch_has_kernel_for_dispatch_key, op.name())
    formula = find_formula(op)
    is_free = formula is zero_flops or (formula is None and has_kernel("CompositeImplicitAutograd"))
    if (
        (is_free and op not in (_ITEM, _READ, *_SOFTMAXES))
        or has_kernel(_KEY)
        or op._schema.name in ("aten::mul", "aten::mul_")
    ):
        return
    # An operator without tensors needs the key to find its device.
    if any("Tensor" in str(argument.type) for argument in op._schema.arguments):
        _register_kernel(op)


@cache
def _register_kernel(op: Any) -> None:
    kernel = _make_product_kernel(op) if op in _MATRIX_PRODUCTS else partial(_dispatch, op)
    open_library(op.namespace).impl(op, kernel, _KEY, with_keyset=True)


def _make_product_kernel(op: Any) -> Callable[..., Any]:
    """Return the kernel of a matrix product, which applies the formula once for each pair of dense shapes."""
    run = op._handle.redispatch_boxed
    formula = FORMULAS[op._opname]
    is_batched = op in _BATCHED_PRODUCTS
    calls: dict[Any, CountedCall] = {}

    def multiply(keys: Any, *args: Any, **kwargs: Any) -> Any:
        if (counter := _state.counter) is None or (later := keys & _LATER_KEYS).raw_repr() != _DENSE_CPU:
            return _dispatch(op, keys, *args, **kwargs)
        _state.counter = None
        try:
            out = run(later, *args, **kwargs)
        finally:
            _state.counter = counter
        left, right = args[-2:]
        setting = (computes_gradient(), counter._regions.is_active, _get_precision("cuda", "matmul"))
        key = (left.shape, left.stride(), right.shape, left.dtype, setting)
        if (call := calls.get(key)) is None:
            operation = make_operation(op, args, kwargs, out)
            call = calls[key] = counter._describe(op, args, operation, formula(operation))
        if call.flops:
            counter._add_call(call, (left, right, out) if is_batched else ())
        return out

    return multiply


@cache
def open_library(namespace: str) -> Any:
    """Return the library for the launcher's kernels, which stay registered as long as it exists."""
    return Library(namespace, "IMPL")


def _dispatch(op: Any, keys: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _state.counter is None or (op is _READ and _state.counter.is_updating):
        return _run_kernel(op, keys & _LATER_KEYS, args, kwargs)
    return _state.counter.run(op, keys & _LATER_KEYS, args, kwargs)


def _run_kernel(op: Any, keys: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    if op is _MUL:  # only this way of calling accepts a number for a tensor
        return op._op_dk(keys.highestPriorityTypeId(), *args, **kwargs)
    return op._handle.redispatch_boxed(keys, *args, **kwargs)
