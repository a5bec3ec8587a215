"""A dispatch mode that counts the work of a method's operators, and the ways in which a method can guide it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.overrides import _pop_mode_temporarily
from torch.utils._python_dispatch import _disable_current_modes

from simdist._src.worker.counting.fusion import FusedKernels, count_distinct
from simdist._src.worker.counting.meta_operators import META, call_on_meta, list_tensors, list_written_arguments
from simdist._src.worker.counting.operation import Operation, get_formula_name, make_operation
from simdist._src.worker.counting.operator_work import (
    ADDING_PRODUCTS,
    Padding,
    count_elementwise_flops,
    count_matrix_work,
    count_selection,
)
from simdist._src.worker.counting.work import Work, sum_work
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode

#: Bytes moved by a random access to one element, since GPU memory is accessed in sectors.
SECTOR_BYTES = 32
#: Operators that take only the shape, dtype or device of their argument.
_FACTORIES = frozenset(
    f"{kind}_like" if is_like else f"new_{kind}"
    for kind in ("empty", "empty_strided", "zeros", "ones", "full", "rand", "randn", "randint")
    for is_like in (False, True)
)
_GATHERS = frozenset({"gather", "index", "index_select", "take"})
_SCATTERS = frozenset({"scatter", "scatter_add", "scatter_reduce", "index_put", "index_add", "index_copy", "put"})
#: Operators for whose result the host waits.
_READS = frozenset({"_local_scalar_dense", "nonzero", "masked_select", "equal"})
_SEEDED_DRAWS = (torch.ops.aten.rand.generator, torch.ops.aten.randn.generator)
_active = ContextVar["WorkCounter | None"]("counter", default=None)


class WorkCounter(EagerDispatchMode):
    """Counts the operators that depend on the tensors ``inputs`` or on random numbers. Use :meth:`watch` to enter it.

    Args:
        is_plan: whether seeded random tensors are created on the meta device, as in a dry run.
        padding: the all-zero matrices that matmuls and factorizations are not charged for.

    Attributes:
        matrix_work: the matmuls and factorizations, in order.
        has_read: whether a value that depends on no input, such as a step counter, has been read.
        has_drawn: whether random numbers have been drawn.
    """

    def __init__(self, inputs: Iterable[Tensor], is_plan: bool = False, padding: Padding | None = None) -> None:
        super().__init__()
        self.flow = FusedKernels()
        self.flow.add_inputs(inputs)
        self.matrix_work: list[Work] = []
        self.has_read = self.has_drawn = self.is_paused = False
        self.timed_dtype: torch.dtype | None = None
        self.is_symmetric = False
        self._is_plan = is_plan
        self._padding = padding
        self._flops = 0.0
        self._unfused: list[Work] = []

    @property
    def elementwise_work(self) -> Work:
        """The work of all other operators. Call ``flow.store`` on the method's results first."""
        parts = [Work(self._flops, self.flow.read_bytes + self.flow.written_bytes, self.flow.kernels), *self._unfused]
        return sum_work(parts)

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Count the enclosed operators. Call it under :func:`hide_work`."""
        token = _active.set(self)
        try:
            with self:
                yield
        finally:
            _active.reset(token)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._is_plan and func in _SEEDED_DRAWS:
            kwargs = {**kwargs, "generator": None, "device": META}
        operands = list_tensors([*args, *kwargs.values()])
        is_meta = kwargs.get("device") == META or any(x.is_meta for x in operands)
        out = call_on_meta(func, args, kwargs) if is_meta else func(*args, **kwargs)
        if not (self.is_paused or func.is_view or torch.Tag.inplace_view in func.tags):
            self._count(func, make_operation(func, args, kwargs, out))
        return out

    def _count(self, func: Any, op: Operation) -> None:
        flow, name = self.flow, get_formula_name(func)
        given = list_tensors([value for key, value in op.arguments.items() if key != "out"])
        operands = [] if name in _FACTORIES else flow.select_tracked(given)
        results = list_tensors([op.out, *map(op.arguments.get, list_written_arguments(func))])
        if name in _READS:
            self.has_read |= not operands
            if operands:
                flow.synchronize(operands, results)
        elif torch.Tag.nondeterministic_seeded in func.tags:
            self.has_drawn = True
            flow.add_elementwise(operands, results)
        elif not operands:
            return
        elif work := count_matrix_work(func, op, self.timed_dtype, self._padding):
            self._add_matrix_work(work, given, results, name in ADDING_PRODUCTS)
        elif work := count_selection(func, op):
            self._unfused.append(work)
            if work.kernels:
                flow.store(operands)
                flow.add_inputs(results, after=operands)
                self._unfused.append(Work(0.0, given[0].nbytes))
            else:
                flow.add_elementwise(operands, results)
        else:
            self._add_elementwise(func, op, given, operands, results)

    def _add_matrix_work(self, work: Work, given: Sequence[Tensor], results: Sequence[Tensor], adds: bool) -> None:
        if self.is_symmetric and len({x.untyped_storage()._cdata for x in given[adds:]}) == 1:
            work = work._replace(flops=work.flops / 2)
        self.matrix_work.append(work)
        product = torch.empty(0, device=META)  # the result may overwrite the tensor that is added to it
        self.flow.add_kernel(self.flow.select_tracked(given[adds:]), [product] if adds else results)
        if adds:
            self._flops += results[0].numel()
            self.flow.add_elementwise([*self.flow.select_tracked(given[:1]), product], results)

    def _add_elementwise(
        self, func: Any, op: Operation, given: Sequence[Tensor], operands: Sequence[Tensor], results: Sequence[Tensor]
    ) -> None:
        name = get_formula_name(func)
        if not self.flow.are_coded(operands):
            self._flops += count_elementwise_flops(func, op, lambda x: x.numel() if x.ndim else 0)
        limit = None
        if name in _GATHERS:
            limit = max(SECTOR_BYTES * count_distinct(given[-1]), results[0].nbytes)
        elif name in _SCATTERS:  # each element is read and written
            moved = max(SECTOR_BYTES * count_distinct(given[1]), given[-1].numel() * results[0].element_size())
            self._unfused.append(Work(given[-1].numel(), 2 * min(moved, results[0].nbytes), 1))
        self.flow.add_elementwise(operands, results, limit)


@contextmanager
def hide_work() -> Iterator[None]:
    """Hide the enclosed work from a plan's or a launched script's modes, and from the global generator."""
    with ExitStack() as stack:
        for _ in range(torch._C._len_torch_function_stack()):
            stack.enter_context(_pop_mode_temporarily())
        stack.enter_context(_disable_current_modes())
        stack.enter_context(torch.random.fork_rng([]))
        yield


def is_counting() -> bool:
    """Return whether the caller's operators are being counted, so that it must not skip any."""
    return (counter := _active.get()) is not None and not counter.is_paused


class _StepField:
    def __get__(self, instance: object, owner: type) -> int:
        if (counter := _active.get()) is not None and not counter.is_paused:
            counter.has_read = True
        return 0 if instance is None else int(vars(instance)["step"])

    def __set__(self, instance: object, value: int) -> None:
        vars(instance)["step"] = value


#: The default, 0, of a dataclass field named ``step``. It tells the active counter when a method reads the field.
WATCHED_STEP: Any = _StepField()


def call_uncounted[T](function: Callable[[], T], inputs: Sequence[Tensor] = ()) -> T:
    """Return ``function()``, which encodes or decodes ``inputs``, and whose work is charged elsewhere."""
    if (counter := _active.get()) is None or counter.is_paused:
        return function()
    with _change(counter, {"is_paused": True}):
        result = function()
    counter.flow.store(inputs)
    # A lossless codec returns its input.
    kept = {x.untyped_storage()._cdata for x in inputs}
    results = [x for x in list_tensors(result) if x.untyped_storage()._cdata not in kept]
    counter.flow.add_inputs(results, counter.flow.select_tracked(inputs), is_coded=True)
    return result


def time_matmuls_as(dtype: torch.dtype | None = None, symmetric: bool = False) -> AbstractContextManager[None]:
    """Return a context that times matmuls as another kernel than the one that computes them. It must not ``await``.

    Args:
        dtype: the dtype of that kernel's operands.
        symmetric: whether it computes only half of the product of a matrix with itself or its transpose.
    """
    return _change(_active.get(), {"timed_dtype": dtype, "is_symmetric": symmetric})


@contextmanager
def _change(counter: WorkCounter | None, values: Mapping[str, object]) -> Iterator[None]:
    attributes = {} if counter is None else vars(counter)
    before = {key: attributes.get(key) for key in values}
    attributes.update(values)
    try:
        yield
    finally:
        attributes.update(before)
