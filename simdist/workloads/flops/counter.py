"""The counter: adds up the FLOPs of what is run, and notes what it cannot count.

One multiply-add is 2 FLOPs. Elementwise operations (norms, activations, rotary embeddings, residual sums, gathers,
softmax) have none and are booked as zero: in a transformer they are a few percent of the arithmetic, and on real
devices they cost memory bandwidth, which ``compute.mfu`` stands for. What is counted is the work of the model: what a
module does twice counts twice (``torch.utils.checkpoint``), what a kernel does once more within itself does not (see
:mod:`simdist.workloads.flops.attention`). So a module has the same FLOPs on any device, whatever kernels run it there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from simdist.workloads.flops.attention import AGAIN, ATTENTION
from simdist.workloads.flops.convolutions import CONVOLUTIONS
from simdist.workloads.flops.linear_algebra import LINEAR_ALGEBRA
from simdist.workloads.flops.matmul import PRODUCTS
from simdist.workloads.flops.operation import Formula, operation
from simdist.workloads.flops.recurrent import RECURRENT
from simdist.workloads.flops.untraced_ops import Outside, as_written
from simdist.workloads.flops.zero_flop_ops import is_view, without_matrix_work

#: by name in torch.ops.aten, or with its namespace
FORMULAS: dict[str, Formula] = {**PRODUCTS, **CONVOLUTIONS, **ATTENTION, **RECURRENT, **LINEAR_ALGEBRA}

#: returns memory that has not been written
_BLANK = {"empty", "empty_like", "empty_strided", "empty_permuted", "new_empty", "new_empty_strided"}


def _nothing(op: Any) -> float:
    return 0.0


class FlopCounter(TorchDispatchMode):
    """Adds up formulas over the operations that are run.

    Operations without a formula here have that of ``torch.utils.flop_counter``, where a user may have registered one
    for an operation of his own. torch's ``FlopCounterMode`` imports torch's compiler on first use, more than a second
    in every process that builds a workload.

    Args:
        owner: says for whom something runs, as a number; see ``by_owner``.
        again: count what fused attention computes once more backwards, because it has not kept it.

    Attributes:
        flops: the sum.
        by_owner: the same, by owner.
        spared: of that, what selective activation checkpointing keeps the results of: attention, and every other matrix
            product of an owner (torchtitan's choice of operations).
        moved: bytes that the operations read and write, by owner: their arguments and results; views move none. Fused
            and written-out kernels differ here.
        unknown: what may do matrix work and has no formula: name to (calls, bytes).
    """

    def __init__(self, owner: Callable[[], int] = lambda: 0, again: bool = False) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.by_owner: dict[int, float] = defaultdict(float)
        self.spared: dict[int, float] = defaultdict(float)
        self._products: dict[int, int] = defaultdict(int)
        self.moved: dict[int, float] = defaultdict(float)
        self.unknown: dict[str, tuple[int, float]] = {}
        self._owner = owner
        self._again = again
        self._kinds: dict[Any, tuple[Formula | None, bool]] = {}
        #: by storage; held, so that no later storage is taken for one of them
        self._blank: dict[int, Tensor] = {}
        self._outside = Outside(self.note)
        self._around = ExitStack()
        self._depth = 0

    @property
    def flops(self) -> float:
        """The sum over all owners."""
        return sum(self.by_owner.values())

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        # with True torch wraps the method below in torch._dynamo.disable; versions without this hook ignore it
        return False

    def __enter__(self) -> FlopCounter:
        # entered once more for what an operation consists of
        if self._depth == 0:
            self._around = ExitStack()
            self._around.enter_context(self._outside)
            self._around.enter_context(as_written())
        self._depth += 1
        super().__enter__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]  # torch leaves it without types
        self._depth -= 1
        if self._depth == 0:
            self._around.close()
            self._blank.clear()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            # tensors of another class: it says itself what they consist of, and we are asked again about that
            return NotImplemented
        if not hasattr(func, "_schema"):
            # a loop or a branch within what has been let through
            return self._noted(f"higher_order::{func.name()}", func(*args, **kwargs), args, kwargs)
        if func not in self._kinds:
            self._kinds[func] = _formula_of(func), is_view(func)
        formula, view = self._kinds[func]
        if formula is None and all(_is_plain(x) for x in tensors_in((args, kwargs))):
            with self:
                out = func.decompose(*args, **kwargs)
            if out is not NotImplemented:
                return out
        if self._blank and not view:
            self._look_for_unseen(func, args, kwargs)
        out = func(*args, **kwargs)
        if formula is None:
            return self._noted(func._schema.name, out, args, kwargs)
        owner = self._owner()
        if not view:
            self.moved[owner] += _size((args, kwargs, out))
        if formula is not _nothing:
            try:
                flops = self._flops(func, formula, args, kwargs, out)
                self.by_owner[owner] += flops
                if self._is_kept(_name(func), owner):
                    self.spared[owner] += flops
            except Exception:  # arguments of a kind that the formula was not made for, such as nested tensors
                self._unknown(func._schema.name, _size((args, kwargs, out)))
        elif _name(func) in _BLANK and out.numel():
            self._blank[storage_of(out)] = out
        return out

    def _is_kept(self, name: str, owner: int) -> bool:
        if name in ("mm", "addmm"):
            self._products[owner] += 1
            return self._products[owner] % 2 == 1
        return name.startswith("_scaled_dot_product")

    def _flops(self, func: Any, formula: Formula, args: Any, kwargs: Any, out: Any) -> float:
        op = operation(func, args, kwargs, out)
        again = AGAIN.get(_name(func)) if self._again else None
        return formula(op) + (again(op) if again is not None else 0.0)

    def note(self, name: str, size: float, flops: float | None = None) -> None:
        """Note what no operation of torch shows: so many bytes, and FLOPs or, with None, unknown ones."""
        owner = self._owner()
        self.moved[owner] += size
        if flops is None:
            self._unknown(name, size)
        else:
            self.by_owner[owner] += flops

    def _noted(self, name: str, out: Any, args: Any, kwargs: Any) -> Any:
        self.note(name, _size((args, kwargs, out)))
        return out

    def _unknown(self, name: str, size: float) -> None:
        calls, before = self.unknown.get(name, (0, 0.0))
        self.unknown[name] = calls + 1, before + size

    def _look_for_unseen(self, func: Any, args: Any, kwargs: Any) -> None:
        """Note memory that is read and that no operation has written: a kernel must have, past torch."""
        for place, argument in enumerate(func._schema.arguments):
            value = args[place] if place < len(args) else kwargs.get(argument.name)
            for x in tensors_in(value):
                if self._blank.pop(storage_of(x), None) is None:
                    continue
                if argument.alias_info is None or not argument.alias_info.is_write:
                    self.note("a kernel that torch does not see", _size(x))


def _formula_of(func: Any) -> Formula | None:
    """Return an operation's formula; None: not known."""
    name = _name(func)
    if name in FORMULAS:
        return FORMULAS[name]
    given = flop_registry.get(func._overloadpacket)
    if given is not None:
        return lambda op: float(given(**op.given, out_val=op.out))
    return _nothing if without_matrix_work(func) else None


def _is_plain(x: Tensor) -> bool:
    """Whether operations on it consist of what torch says; sparse and nested tensors have their own ways."""
    return x.layout is torch.strided and not x.is_nested


def _name(func: Any) -> str:
    """Return the name that the tables have: that of ``x_`` is ``x``."""
    space, _, name = func._schema.name.partition("::")
    return str(name.rstrip("_") if space == "aten" else func._schema.name)


def storage_of(x: Tensor) -> int:
    """Return what identifies the memory that a tensor views, on the meta device too (there all pointers are 0)."""
    identity: int = dense_parts(x)[0].untyped_storage()._cdata
    return identity


def dense_parts(x: Tensor) -> tuple[Tensor, ...]:
    """Return the tensors that a sparse one consists of, the numbers first; a dense one is its own only part."""
    if x.layout == torch.strided or x.is_mkldnn:
        return (x,)
    if x.layout == torch.sparse_coo:
        return x._values(), x._indices()
    if x.layout in (torch.sparse_csr, torch.sparse_bsr):
        return x.values(), x.crow_indices(), x.col_indices()
    return x.values(), x.ccol_indices(), x.row_indices()


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Return the tensors among an operation's arguments or results."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list):
        for inner in value:
            yield from tensors_in(inner)
    elif isinstance(value, dict):
        yield from tensors_in(list(value.values()))


def _size(value: Any) -> float:
    """Return the bytes of all tensors in it."""
    return float(sum(part.numel() * part.element_size() for x in tensors_in(value) for part in dense_parts(x)))


def unknown_work(counters: Iterable[FlopCounter]) -> str | None:
    """Return one line that names what could not be counted, and its share of the bytes moved; None: all was counted."""
    found: dict[str, tuple[int, float]] = {}
    total = 0.0
    for counter in counters:
        total += sum(counter.moved.values())
        for name, (calls, size) in counter.unknown.items():
            before = found.get(name, (0, 0.0))
            found[name] = before[0] + calls, before[1] + size
    if not found:
        return None
    of_what = " of the bytes that the passes read and write"
    parts = []
    for name, (calls, size) in sorted(found.items(), key=lambda item: -item[1][1]):
        parts.append(f"{name} ({calls} call{'s' * (calls > 1)}, {_percent(size / total if total else 0.0)}{of_what})")
        of_what = ""
    whose = "its" if len(found) == 1 else "their"
    return (
        f"not counted: {', '.join(parts)}; {whose} FLOPs are taken as 0: give compute.profile measured seconds, or an "
        "operation its formula by torch.utils.flop_counter.register_flop_formula"
    )


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %" if share >= 0.01 else "under 1 %"
