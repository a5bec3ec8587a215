"""Dispatch mode that counts FLOPs and records the operations it cannot count.

One multiply-add is 2 FLOPs. Elementwise operations (norms, activations, rotary embeddings, residual sums, gathers,
softmax) count as zero: they are a few percent of a transformer's arithmetic, and their memory traffic is estimated from
the results of the other operations (:mod:`simdist._src.base.compute_types`).

The counter measures model FLOPs, so the result does not depend on the device or its kernels. Recomputation by the
module (``torch.utils.checkpoint``) counts, but recomputation inside a kernel does not (see
:mod:`simdist._src.models.flops.attention`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.flop_counter import flop_registry

from simdist._src.base.compute_types import DtypeFlops, PassOperators, add_operators, to_matmul_dtype
from simdist._src.models.flops.attention import ATTENTION_FORMULAS, RECOMPUTE_FORMULAS
from simdist._src.models.flops.autocast import find_autocast_dtype
from simdist._src.models.flops.operator_kinds import (
    computes_gradient,
    describe_attention,
    describe_call,
    find_causal_share,
    list_factors,
)
from simdist._src.models.flops.recurrent import RECURRENT_FORMULAS
from simdist._src.models.flops.stand_ins import STAND_IN_FORMULAS
from simdist._src.models.flops.untraced_ops import UntracedOpsMode, as_written
from simdist._src.models.flops.zero_flop_ops import is_view, is_zero_flop_op
from simdist._src.worker.counting.convolutions import CONVOLUTION_FORMULAS
from simdist._src.worker.counting.linear_algebra import LINALG_FORMULAS
from simdist._src.worker.counting.matmul import MATMUL_FORMULAS
from simdist._src.worker.counting.operation import Formula, get_formula_name, make_operation
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode
from simdist._src.worker.program.state_serialization import iter_tensors

#: Formulas by operator name. Operators outside ``torch.ops.aten`` include their namespace.
FORMULAS: dict[str, Formula] = {
    **MATMUL_FORMULAS,
    **CONVOLUTION_FORMULAS,
    **ATTENTION_FORMULAS,
    **RECURRENT_FORMULAS,
    **LINALG_FORMULAS,
    **STAND_IN_FORMULAS,
}

#: Operators that return uninitialized memory.
_EMPTY_OPS = {"empty", "empty_like", "empty_strided", "empty_permuted", "new_empty", "new_empty_strided"}


def zero_flops(op: Any) -> float:
    """The formula of the operators that count as free."""
    return 0.0


class FlopCounter(EagerDispatchMode):
    """Dispatch mode that sums the FLOPs of all operations run inside it.

    Operations without a built-in formula fall back to the registry of ``torch.utils.flop_counter``, where users can
    register formulas for custom operators. ``FlopCounterMode`` itself is avoided because it imports the compiler, which
    takes over a second in every process that builds a workload.

    Args:
        owner: Function that returns an integer ID for the part of the model that is running. Counts are kept per ID.
        again: Whether to count the scores that fused attention recomputes in the backward pass.

    Attributes:
        flops: Total FLOPs.
        by_owner: FLOPs per owner ID.
        spared: Per owner, the FLOPs whose outputs selective activation checkpointing saves: attention and every second
            matmul, as in torchtitan.
        moved: Per owner, the bytes of all operation inputs and outputs, excluding views. Unlike FLOPs, this differs
            between fused and unfused kernels.
        dtypes: Per owner, the dtype and FLOPs of each matmul, convolution and attention call of a forward pass.
        unknown: Maps the name of each operation that may do matmuls but has no formula to (calls, bytes).
    """

    def __init__(self, owner: Callable[[], int] = lambda: 0, again: bool = False) -> None:
        super().__init__()
        self.by_owner: dict[int, float] = defaultdict(float)
        self.spared: dict[int, float] = defaultdict(float)
        self._matmul_counts: dict[int, int] = defaultdict(int)
        self.moved: dict[int, float] = defaultdict(float)
        self.dtypes: dict[int, list[DtypeFlops]] = defaultdict(list)
        self.unknown: dict[str, tuple[int, float]] = {}
        #: Per owner, the operators of forward passes, which includes those that a backward pass recomputes.
        self._operators: dict[int, list[PassOperators]] = defaultdict(list)
        #: Those of the owner that ran the latest matmul.
        self._latest: list[PassOperators] = []
        self._in_attention = False
        self._owner = owner
        self._count_recompute = again
        self._op_cache: dict[Any, tuple[Formula | None, bool]] = {}
        #: Uninitialized tensors by storage ID. Keeping them alive prevents the IDs from being reused.
        self._uninitialized: dict[int, Tensor] = {}
        self._untraced = UntracedOpsMode(self._note_kernel, self._attend)
        self._contexts = ExitStack()
        self._depth = 0

    @property
    def flops(self) -> float:
        """Total FLOPs over all owners."""
        return sum(self.by_owner.values())

    def __enter__(self) -> FlopCounter:
        # The mode is re-entered while an operation is decomposed.
        if self._depth == 0:
            self._contexts.enter_context(self._untraced)
            self._contexts.enter_context(as_written())
        self._depth += 1
        super().__enter__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]  # torch leaves it without types
        self._depth -= 1
        if self._depth == 0:
            self._contexts.close()
            self._uninitialized.clear()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            # Let the tensor subclass handle the call. The operations that it runs come back to this mode.
            return NotImplemented
        if not hasattr(func, "_schema"):
            # A higher-order operator (loop or branch) that was not unrolled.
            return self._record_unknown_call(f"higher_order::{func.name()}", func(*args, **kwargs), args, kwargs)
        if func not in self._op_cache:
            self._op_cache[func] = find_formula(func), is_view(func)
        formula, view = self._op_cache[func]
        if formula is None and all(_is_plain(x) for x in tensors_in((args, kwargs))):
            with self:
                out = func.decompose(*args, **kwargs)
            if out is not NotImplemented:
                return out
        if self._uninitialized and not view:
            self._detect_external_kernel(func, args, kwargs)
        out = func(*args, **kwargs)
        if formula is None:
            return self._record_unknown_call(func._schema.name, out, args, kwargs)
        owner = self._owner()
        if not view:
            self.moved[owner] += _total_bytes((args, kwargs, out))
        if formula is not zero_flops:
            try:
                operation = make_operation(func, args, kwargs, out)
                name = get_formula_name(func)
                flops = formula(operation)
                if self._count_recompute and name in RECOMPUTE_FORMULAS:
                    flops += RECOMPUTE_FORMULAS[name](operation)
                self.by_owner[owner] += flops
                if self._is_saved(name, owner):
                    self.spared[owner] += flops
                if flops and not (computes_gradient() or self._in_attention):
                    self._latest = self._operators[owner]
                    self._latest.append(describe_call(func, operation, flops))
                    is_attention = self._latest[-1].attention_flops > 0
                    self._note_dtype(list_factors(name, operation), flops, is_attention, name not in LINALG_FORMULAS)
            except Exception:  # the formula does not support these arguments, such as nested tensors
                self._add_unknown(func._schema.name, _total_bytes((args, kwargs, out)))
        elif get_formula_name(func) in _EMPTY_OPS and out.numel():
            self._uninitialized[storage_of(out)] = out
        elif func is torch.ops.aten._log_softmax.default:
            self._mark_logits(out.numel())
        return out

    def _note_dtype(self, factors: Sequence[Tensor], flops: float, is_attention: bool, is_cast: bool = True) -> None:
        """Record the dtype of a call, which is that of its first factor. ``is_cast`` is whether autocast applies."""
        if not (factors and flops):
            return
        dtype = to_matmul_dtype(find_autocast_dtype(factors[0]) if is_cast else factors[0].dtype)
        gradients = min(2, sum(x.requires_grad for x in factors)) if torch.is_grad_enabled() else 0
        self.dtypes[self._owner()].append(DtypeFlops(dtype, is_attention, flops, gradients * flops))

    def _mark_logits(self, count: int) -> None:
        """Record that the latest matmul gave the ``count`` logits of a cross entropy, if it gave at least as many."""
        if self._latest and self._latest[-1].activations >= count:
            self._latest[-1] = self._latest[-1]._replace(logits=float(count))

    def _sum_operators(self, owners: Iterable[int] = (0,)) -> PassOperators:
        """Return the operators that the given owners ran in forward passes."""
        return add_operators(call for owner in owners for call in self._operators[owner]) or PassOperators()

    def _attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        **options: Any,
    ) -> Tensor:
        """Run attention, and record it as one fused kernel. Such a kernel skips no blocks of an explicit mask."""
        before = self.flops
        self._in_attention = True
        try:
            out = F.scaled_dot_product_attention(query, key, value, attn_mask, dropout_p, is_causal, **options)
        finally:
            self._in_attention = False
        if not query.is_nested:
            share = find_causal_share(query, key) if is_causal else 1.0
            self._operators[self._owner()].append(describe_attention(query, key, value, self.flops - before, share))
            # Autocast has not yet cast the arguments, and the CPU's kernel may compute in float32.
            self._note_dtype([out], self.flops - before, is_attention=True)
        return out

    def _note_kernel(
        self, name: str, size: float, flops: float | None = None, operators: PassOperators | None = None
    ) -> None:
        self.note(name, size, flops)
        if operators is not None:
            self._operators[self._owner()].append(operators)

    def _is_saved(self, name: str, owner: int) -> bool:
        if name in ("mm", "addmm"):
            self._matmul_counts[owner] += 1
            return self._matmul_counts[owner] % 2 == 1
        return name.removeprefix("simdist::").startswith("_scaled_dot_product")

    def note(self, name: str, size: float, flops: float | None = None) -> None:
        """Record work that bypasses PyTorch's dispatcher: ``size`` bytes moved and ``flops`` (None if unknown)."""
        owner = self._owner()
        self.moved[owner] += size
        if flops is None:
            self._add_unknown(name, size)
        else:
            self.by_owner[owner] += flops

    def _record_unknown_call(self, name: str, out: Any, args: Any, kwargs: Any) -> Any:
        self.note(name, _total_bytes((args, kwargs, out)))
        return out

    def _add_unknown(self, name: str, size: float) -> None:
        calls, before = self.unknown.get(name, (0, 0.0))
        self.unknown[name] = calls + 1, before + size

    def _detect_external_kernel(self, func: Any, args: Any, kwargs: Any) -> None:
        """Record reads of uninitialized tensors, which indicate that a kernel outside PyTorch wrote them."""
        for index, argument in enumerate(func._schema.arguments):
            value = args[index] if index < len(args) else kwargs.get(argument.name)
            for x in tensors_in(value):
                if self._uninitialized.pop(storage_of(x), None) is None:
                    continue
                if argument.alias_info is None or not argument.alias_info.is_write:
                    self.note("a kernel outside PyTorch", _total_bytes(x))


def find_formula(func: Any) -> Formula | None:
    """Return the FLOP formula of an operator, or None if it is unknown."""
    name = get_formula_name(func)
    if name in FORMULAS:
        return FORMULAS[name]
    registered = flop_registry.get(func._overloadpacket)
    if registered is not None:
        return lambda op: float(registered(**op.arguments, out_val=op.out))
    return zero_flops if is_zero_flop_op(func) else None


def _is_plain(x: Tensor) -> bool:
    """Return whether ``x`` is dense and not nested, so that the standard decompositions apply."""
    return x.layout is torch.strided and not x.is_nested


def storage_of(x: Tensor) -> int:
    """Return an ID of the storage behind ``x``. Unlike ``data_ptr()``, the ID also works on the meta device."""
    identity: int = dense_parts(x)[0].untyped_storage()._cdata
    return identity


def dense_parts(x: Tensor) -> tuple[Tensor, ...]:
    """Return the values and index tensors of a sparse tensor, or ``(x,)`` for a dense one."""
    if x.layout == torch.strided or x.is_mkldnn:
        return (x,)
    if x.layout == torch.sparse_coo:
        return x._values(), x._indices()
    if x.layout in (torch.sparse_csr, torch.sparse_bsr):
        return x.values(), x.crow_indices(), x.col_indices()
    return x.values(), x.ccol_indices(), x.row_indices()


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in a nested structure of tuples, lists and dicts."""
    return iter_tensors(value)


def _total_bytes(value: Any) -> float:
    """Return the total bytes of the tensors in ``value``."""
    return float(sum(part.numel() * part.element_size() for x in tensors_in(value) for part in dense_parts(x)))


def unknown_work(counters: Iterable[FlopCounter]) -> str | None:
    """Return a warning that lists operations without a FLOP formula and their share of memory traffic, or None."""
    unknown: dict[str, tuple[int, float]] = {}
    total = 0.0
    for counter in counters:
        total += sum(counter.moved.values())
        for name, (calls, size) in counter.unknown.items():
            before = unknown.get(name, (0, 0.0))
            unknown[name] = before[0] + calls, before[1] + size
    if not unknown:
        return None
    suffix = " of the bytes that the passes read and write"
    parts = []
    for name, (calls, size) in sorted(unknown.items(), key=lambda item: -item[1][1]):
        parts.append(f"{name} ({calls} call{'s' * (calls > 1)}, {_percent(size / total if total else 0.0)}{suffix})")
        suffix = ""
    pronoun = "its" if len(unknown) == 1 else "their"
    return (
        f"not counted: {', '.join(parts)}; {pronoun} FLOPs are taken as 0: provide measured times in compute.profile, "
        "or register a formula with torch.utils.flop_counter.register_flop_formula"
    )


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %" if share >= 0.01 else "under 1 %"
