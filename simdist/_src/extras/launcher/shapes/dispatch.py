"""The dispatch mode that replaces the kernels of large or weight-dependent operators by their output shapes."""

from __future__ import annotations

import sys
import traceback
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from functools import cache
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from simdist._src.extras.launcher.placement import get_place, mark_results
from simdist._src.extras.launcher.protocol import CaveatKind
from simdist._src.extras.launcher.rank.call_sites import find_call_site
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.operator_bytes import count_bytes, list_tensors
from simdist._src.extras.launcher.rank.operator_counter import (
    OperatorCounter,
    count_kernel,
    count_skipped,
    count_traffic,
    find_format,
    holds_scores,
)
from simdist._src.extras.launcher.shapes import placeholders
from simdist._src.extras.launcher.shapes.memory import MemoryMeter, attribute_memory, is_counted
from simdist._src.extras.launcher.shapes.operator_classes import (
    CPU_KEYS,
    Kind,
    classify,
    find_python_kernel,
    is_allocation,
    is_fusible,
)
from simdist._src.extras.launcher.shapes.placeholders import (
    get_value,
    is_float,
    is_large,
    is_weight,
    set_value,
    to_meta,
)
from simdist._src.models.module_adapter.grouped_mm import grouped_mm_in_any_dtype
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode, MetaShapeCache

_META = torch.device("meta")
#: The attribute of a storage that was allocated blank.
_BLANK = "_simdist_blank"
#: The most elements of a tensor such as ``zeros_like(placeholder)`` that has data. Optimizer state is larger.
_MAX_LIKE_ELEMENTS = 2**12
#: A line that reads placeholders this often within one step is taken to be in an endless loop.
_MAX_READS = 20_000
#: If more of an optimizer's weights have no gradient after a branch on a placeholder, the branch has skipped them.
_MAX_UNUSED_SHARE = 0.25
_COMPILED_NOTE = "the peak memory assumes that torch.compile fuses elementwise operators, without graph breaks"
_HOST_TRAINING_NOTE = (
    "the script uses CUDA but ran a backward pass on tensors that it had not moved to the GPU, so the peak memory "
    "includes all that depends on the weights, also in host memory"
)


class _NeedsDataError(Exception):
    """The Python kernel of a custom operator cannot run on placeholders."""


class ShapeMode(EagerDispatchMode):
    """Runs an operator only if its inputs have data and its results are small. Otherwise it returns placeholders.

    Attributes:
        reads: The script's lines that have read a placeholder's value, in order.
    """

    def __init__(self, context: RankContext, memory: MemoryMeter, regions: CompiledRegions) -> None:
        super().__init__()
        self._context, self._shapes = context, MetaShapeCache(below_autograd=True)
        self.memory = memory
        self.reads: dict[str, None] = {}
        self._regions = regions
        regions.on_exit = lambda results: memory.store_fused(tree_leaves(results))
        self._is_in_kernel = False
        #: The custom operators whose Python kernels have failed.
        self._opaque: set[Any] = set()
        self._trains, self._integer_read, self._branch = False, "", ""
        self._trains_on_host = False
        self._read_counts = Counter[tuple[int, str]]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        # DTensor finds its output shapes with fake tensors.
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None:
            return func(*args, **kwargs)
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # the subclass first reduces the call to its local tensors
        kind, inputs = classify(func), list_tensors((*args, *kwargs.values()))
        if kind == "wrapper" and self._regions.used:
            self.memory.store_fused(inputs)
        if kind in ("composite", "wrapper"):
            with self:
                return (
                    func.redispatch(CPU_KEYS, *args, **kwargs) if kind == "wrapper" else func.decompose(*args, **kwargs)
                )
        if any(x.layout is not torch.strided for x in inputs) or kwargs.get("layout") not in (None, torch.strided):
            self._context.hub.fail(f"called {func.name()} with a sparse tensor", "dense tensors with --shapes-only")
        for x in inputs:
            if is_weight(x) and get_value(x) is None:
                set_value(x, 1.0)
        if kind == "view":
            if self._regions.used and not self._regions.is_active:  # autograd takes over a gradient by detaching it
                self.memory.store_fused(inputs)
            return func(*args, **kwargs)
        if kind == "custom" and (out := self._run_python_kernel(func, args, kwargs, inputs)) is not NotImplemented:
            return out
        if not self._trains and self._context.meter.purpose != "forward":
            self._trains = True
            self.memory.reset_peak()  # a script may build the whole model in host memory before it shards it
        out, flops = self._run(func, kind, args, kwargs, inputs)
        if self._context.uses_cuda:
            mark_results(func, args, kwargs, out)
        if kind != "custom":  # a skipped kernel is counted as such
            count_traffic(func, args, kwargs, out, self._context.uses_cuda)
        outputs = list_tensors([out])
        self._count_memory(func, kind, inputs, outputs, flops)
        self._label_results(func, kind, inputs, outputs, flops)
        return out

    def skip_kernel(self, name: str, operands: list[Tensor], multiplies: bool) -> None:
        """Count a GPU kernel's traffic, and turn what it may write into placeholders: floats and blank tensors."""
        kind: CaveatKind = "skipped_matmuls" if multiplies else "skipped_kernels"
        count_kernel(name, kind, _count_bytes(operands))
        self.memory.store_fused(operands)
        for x in operands:
            is_blank = vars(x.untyped_storage()).pop(_BLANK, False)
            if is_blank and not is_weight(x):
                attribute_memory(x, kind)
            if is_blank or is_float(x):
                set_value(x, float(is_float(x)))

    def _run_python_kernel(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any], inputs: list[Tensor]) -> Any:
        """Run the operators within a custom one, or return NotImplemented if it must be skipped as a whole."""
        kernel = find_python_kernel(op)
        if kernel is None or op in self._opaque:
            return NotImplemented
        self.memory.store_fused(inputs)
        was_in_kernel = self._is_in_kernel
        self._is_in_kernel = True
        try:
            with self, torch.no_grad():
                out = kernel(*args, **kwargs)
        except Exception:  # it needs data, or calls an extension that rejects the CPU in its own way
            self._opaque.add(op)
            return NotImplemented
        finally:
            self._is_in_kernel = was_in_kernel
        self.memory.store_fused([out])
        return out

    def _label_results(self, op: Any, kind: Kind, inputs: list[Tensor], outputs: list[Tensor], flops: float) -> None:
        for x in outputs:
            if is_allocation(op):
                setattr(x.untyped_storage(), _BLANK, True)
            if kind == "custom":
                attribute_memory(x, "skipped_kernels")
            elif holds_scores(x):
                attribute_memory(x, "unfused_attention")
            elif flops and self._context.meter.purpose == "forward" and find_format(op, inputs) == "float32":
                attribute_memory(x, "float32")

    def _count_memory(self, op: Any, kind: Kind, inputs: list[Tensor], outputs: list[Tensor], flops: float) -> None:
        """Count what would be on the GPU. If the script trains on the CPU, that is whatever depends on its weights."""
        context = self._context
        if context.uses_cuda and not self._trains_on_host:
            is_backward = flops and context.meter.purpose == "backward"
            if is_backward and not any(get_place(x).is_gpu for x in inputs):
                self._trains_on_host = True
                context.notes.setdefault(_HOST_TRAINING_NOTE)
            if is_fusible(op) and self._regions.is_active and not any(x.is_meta for x in inputs + outputs):
                context.notes.setdefault(_COMPILED_NOTE)
                self.memory.count_fused(inputs, outputs)
            else:
                self.memory.count_on_gpu(inputs + outputs)
        elif flops or any(is_counted(x) or (is_weight(x) and not x.is_meta) for x in inputs):
            self.memory.count(outputs if kind == "overwrite" else inputs + outputs)
        elif self._trains and not inputs:  # such as the buffer in which FSDP receives its gradients
            self.memory.count(x for x in outputs if not x.is_meta)

    def read(self, x: Tensor) -> Any:
        """Note that the script reads a placeholder, and return its value as a Python number."""
        if self._is_in_kernel:
            raise _NeedsDataError
        self.reads[line := find_call_site("forward").line] = None
        self._read_counts[key := (self._context.recorder.steps, line)] += 1
        if self._read_counts[key] > _MAX_READS:
            self._context.hub.fail(
                f"read a placeholder {_MAX_READS:,} times in one step", "loops that end whatever the weights are"
            )
        kind = float if is_float(x) else bool if x.dtype is torch.bool else int
        if kind is int:
            self._integer_read = line
        if kind is not float and torch.is_grad_enabled() and _is_called_from("nn/modules/module.py"):
            self._branch = line
            if kind is int and x.numel() > 1:
                self._reject_shape("read sizes or indices that depend on the weights")
        return kind(get_value(x) or 0)

    def check_gradients(self, optimizer: torch.optim.Optimizer, *arguments: Any) -> None:
        """Fail if a placeholder has steered the forward pass around weights, as around experts without tokens."""
        if not self._branch:
            return
        weights = [x for group in optimizer.param_groups for x in group["params"] if x.requires_grad]
        unused = sum(x.numel() for x in weights if x.grad is None) / max(1, sum(x.numel() for x in weights))
        if _MAX_UNUSED_SHARE < unused < 1:  # an optimizer may clear all gradients itself
            self._context.hub.fail(
                f"read a placeholder in the forward pass at {self._branch}, and had no gradient for {unused:.0%} of "
                "its weights",
                "no branch around experts with --shapes-only, and requires_grad=False for weights that are never used",
            )

    def _run(
        self, op: Any, kind: Kind, args: Sequence[Any], kwargs: dict[str, Any], inputs: list[Tensor]
    ) -> tuple[Any, float]:
        """Return an operator's result, and its FLOPs if its kernel was skipped."""
        unknown = [x for x in inputs[kind == "overwrite" :] if get_value(x) is not None]
        if kind == "read":
            if not unknown:
                return op(*args, **kwargs), 0.0
            count_skipped(op, args, kwargs, None)
            value = self.read(unknown[0])
            return value if op._opname == "_local_scalar_dense" else True, 0.0
        if op._opname == "_amp_foreach_non_finite_check_and_unscale_":  # its flag must stay 0
            return None, 0.0
        written = [kwargs.get(name) if index >= len(args) else args[index] for index, name in _list_written(op)]
        targets = list_tensors(written)
        if kind == "overwrite" and not unknown and _can_hold_data(args[0]):
            set_value(args[0], None)
        if targets and not unknown and not any(get_value(x) is not None or is_large(x) for x in targets):
            return op(*args, **kwargs), 0.0
        with OperatorCounter.pause():
            if targets and all(result.alias_info for result in op._schema.returns):
                out = self._write(op, args, kwargs, written)
            else:
                out = self._create(op, kind, args, kwargs, inputs, bool(unknown))
            for x in list_tensors([out, targets]):
                set_value(x, placeholders.derive_value(op, args, kwargs, unknown, x))
        if out is NotImplemented:
            return op(*args, **kwargs), 0.0
        if self._integer_read and op._opname in ("mm", "addmm", "bmm") and not all(x.numel() for x in inputs):
            self._reject_shape(f"used the integer that it read at {self._integer_read} as a size")
        if inputs and inputs[0].is_meta and _is_called_from("distributed/tensor/_sharding_prop.py"):
            return out, 0.0
        if kind == "custom":
            count_kernel(op._schema.name, "skipped_kernels", _count_bytes(inputs + list_tensors([out])))
        return out, count_skipped(op, args, kwargs, out)

    def _write(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any], written: list[Any]) -> Any:
        """Return the result of an operator that works in place. An empty ``out=`` gets its shape."""
        empty = [name for _, name in _list_written(op) if isinstance(x := kwargs.get(name), Tensor) and not x.numel()]
        if empty:
            op(*to_meta(args), **(options := {name: to_meta(value) for name, value in kwargs.items()}))
            for name in empty:
                kwargs[name].resize_(options[name].shape)
        count = len(op._schema.returns)
        return None if not count else written[0] if count == 1 else tuple(written[-count:])

    def _create(
        self, op: Any, kind: Kind, args: Sequence[Any], kwargs: dict[str, Any], inputs: list[Tensor], unknown: bool
    ) -> Any:
        """Return placeholders for an operator's new tensors, or NotImplemented if its kernel should run."""
        if unknown and not op._schema.returns:  # an assertion
            return None
        options = {name: to_meta(value) for name, value in kwargs.items()}
        if "device" in options or not inputs:
            options["device"] = _META
        try:
            shaped, arguments = _resolve_masks(op, args) if unknown else (op, args)
            with grouped_mm_in_any_dtype(_META) if op._opname == "_grouped_mm" else nullcontext():
                meta = self._shapes.call(shaped, to_meta(arguments), options)
        except Exception as error:  # Meta kernels share no error type. With real inputs, the real kernel runs instead.
            if not unknown:
                return NotImplemented
            if {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output} & {*op.tags}:
                self._reject_shape(f"called {op.name()} with an output shape that depends on the data")
            if not self._is_in_kernel and (isinstance(error, NotImplementedError) or "no fake impl" in str(error)):
                self._context.hub.fail(
                    f"called {op.name()}", "an operator with shapes from torch.library.register_fake"
                )
            raise
        if kwargs["device"].type == "meta" if kwargs.get("device") else any(x.is_meta for x in inputs):
            return meta
        results = list_tensors([meta])
        if not unknown:
            # A corpus of token IDs stays real when it is converted or shuffled.
            held = max((x.numel() for x in inputs if x.is_contiguous()), default=0)
            if not any(is_large(x) and (is_float(x) or x.numel() > held) for x in results):
                return NotImplemented
        elif kind == "like" and (meta.numel() <= _MAX_LIKE_ELEMENTS or not (is_float(meta) or is_large(meta))):
            return NotImplemented
        return _allocate(meta)

    def _reject_shape(self, action: str) -> NoReturn:
        if self._is_in_kernel:
            raise _NeedsDataError
        self._context.hub.fail(
            action, "fixed shapes with --shapes-only, such as from torch.where, an expert capacity or a grouped matmul"
        )


@cache
def _list_written(op: Any) -> list[tuple[int, str]]:
    """Return the position and name of each argument that an operator changes."""
    return [(index, x.name) for index, x in enumerate(op._schema.arguments) if x.alias_info and x.alias_info.is_write]


def _count_bytes(tensors: Iterable[Tensor]) -> int:
    return sum(map(count_bytes, tensors))


def _allocate(meta: Any) -> Any:
    if isinstance(meta, list | tuple):
        return (list if isinstance(meta, list) else tuple)(map(_allocate, meta))
    return placeholders.allocate_like(meta) if isinstance(meta, Tensor) else meta


def _can_hold_data(x: Tensor) -> bool:
    """Return whether overwriting a placeholder with known values makes it an ordinary tensor again."""
    is_small = x.numel() <= _MAX_LIKE_ELEMENTS if is_float(x) else not is_large(x)
    return is_small and not is_weight(x) and placeholders.fills_storage(x)


def _resolve_masks(op: Any, args: Sequence[Any]) -> tuple[Any, Sequence[Any]]:
    """Return a call with the same output shape, in which masks that have data are replaced by their indices."""
    aten = torch.ops.aten
    if op is aten.masked_select.default:
        x, mask = torch.broadcast_tensors(*args)
        op, args = aten.index.Tensor, (x, [mask])
    if op is not aten.index.Tensor:
        return op, args
    indices: list[Tensor | None] = []
    for index in args[1]:
        is_mask = index is not None and index.dtype is torch.bool and get_value(index) is None
        indices += index.nonzero().unbind(1) if is_mask else [index]
    return op, (args[0], indices)


def _is_called_from(file: str) -> bool:
    return any(frame.f_code.co_filename.endswith(file) for frame, _ in traceback.walk_stack(sys._getframe()))
