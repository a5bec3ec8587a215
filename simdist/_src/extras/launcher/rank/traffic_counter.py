"""The memory traffic of a rank's operators that have no FLOPs, and its copies between the host and the device."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage

from simdist._src.extras.launcher.placement import get_place
from simdist._src.extras.launcher.rank.caveat_tracker import CaveatTracker
from simdist._src.extras.launcher.rank.compiled_regions import CompiledRegions, NodeRanges
from simdist._src.extras.launcher.rank.operator_bytes import (
    count_bytes,
    count_call_bytes,
    describe_access,
    list_operands,
)
from simdist._src.extras.launcher.shapes.operator_classes import is_fusible

#: Smaller work on the host, such as that on counters, is not reported.
_MIN_HOST_BYTES = 2**16


@dataclass
class Traffic:
    """Totals over operators.

    Attributes:
        pass_bytes: The traffic of operators that autograd records or runs.
        other_bytes, kernels: The traffic of all others, and their number.
        copied_bytes: The bytes that cross the bus to the host, in either direction.
        score_bytes: The part of the traffic that is on the scores of unfused attention.
    """

    pass_bytes: int = 0
    other_bytes: int = 0
    kernels: int = 0
    copied_bytes: int = 0
    score_bytes: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(*map(operator.add, vars(self).values(), vars(other).values(), strict=True))


class TrafficCounter:
    """Sums the traffic of one thread.

    In compiled code, consecutive elementwise operators and reductions form one kernel, which reads each input once and
    writes the results that outlive it. Within a pass they are left to the estimate of
    :mod:`simdist._src.clock.timing.compute.operator_model`, because the compiler also chooses which results autograd
    keeps.
    """

    def __init__(self, regions: CompiledRegions, caveats: CaveatTracker) -> None:
        self._regions = regions
        self._caveats = caveats
        self._totals = Traffic()
        #: The number of calls so far whose tensor values reached Python or decided a shape, as in ``nonzero``.
        self.value_reads = 0
        #: The blocks whose operators are left out, together with their gradient formulas.
        self.hidden = NodeRanges()
        #: For the compiled kernel so far: by storage and offset, the bytes to write, which are 0 for an input.
        self._fused = WeakKeyDictionary[UntypedStorage, dict[Any, int]]()

    def take(self) -> Traffic:
        """Return the totals since the last call."""
        self._end_fused_kernel()
        totals = self._totals
        self._totals = Traffic()
        return totals

    def add(self, op: Any, args: Sequence[Any], kwargs: dict[str, Any], out: Any, has_places: bool) -> None:
        """Count a call. Unless tensors have places, it runs on the device."""
        self.value_reads += _reads_values(op)
        if (access := describe_access(op)) is None or self.is_hidden:
            return
        read, written = list_operands(access, args, kwargs, out)
        if not written or written[0].is_meta:
            return
        if has_places and access.copies:
            pairs = zip(read, written, strict=False)  # the source may be a Python number
            if size := sum(count_bytes(to) for source, to in pairs if get_place(source).is_gpu != get_place(to).is_gpu):
                self._totals.copied_bytes += size
                return
        if has_places and not get_place(written[0]).is_gpu:
            if (size := count_call_bytes(op, read, written)) >= _MIN_HOST_BYTES:
                self._caveats.add_skipped("host", size)
        elif access.has_flops:
            self._end_fused_kernel()
        elif not (is_fusible(op) and self._regions.is_active):
            self._add_eager(size := count_call_bytes(op, read, written), _is_in_pass(read))
            self._totals.score_bytes += size * self._caveats.holds_scores(written[0])
        elif not (self._regions.has_nodes or _is_in_pass(read)):
            self._add_fused(read, written)

    def add_kernel(self, size: int, inputs: Sequence[Tensor]) -> None:
        """Count a kernel that stands for hidden operators, and that a compiler would fuse with its neighbors."""
        is_in_pass = _is_in_pass(inputs)
        if not (is_in_pass and self._regions.is_active):
            self._add_eager(size, is_in_pass)

    @property
    def is_hidden(self) -> bool:
        """Whether the running operator is left out."""
        # With gradients enabled, a hidden node has made activation checkpointing repeat other operators.
        return self.hidden.is_inside or (not torch.is_grad_enabled() and self.hidden.is_active)

    def _add_eager(self, size: int, is_in_pass: bool) -> None:
        self._end_fused_kernel()
        if is_in_pass:
            self._totals.pass_bytes += size
        else:
            self._totals.other_bytes += size
            self._totals.kernels += 1

    def _add_fused(self, read: Sequence[Tensor], written: Sequence[Tensor]) -> None:
        if not all(map(torch._C._has_storage, (*read, *written))):
            return
        for x in read:
            known = self._fused.setdefault(x.untyped_storage(), {})
            if x.storage_offset() not in known:
                known[x.storage_offset()] = 0
                self._totals.other_bytes += count_bytes(x)
        for x in written:
            self._fused.setdefault(x.untyped_storage(), {})[x.storage_offset()] = count_bytes(x)

    def _end_fused_kernel(self) -> None:
        if self._fused:
            self._totals.other_bytes += sum(sum(sizes.values()) for sizes in self._fused.values())
            self._totals.kernels += 1
            self._fused.clear()


@cache
def _reads_values(op: Any) -> bool:
    return torch.Tag.data_dependent_output in op.tags or torch.Tag.dynamic_output_shape in op.tags


def _is_in_pass(inputs: Sequence[Tensor]) -> bool:
    if torch._C._current_autograd_node() is not None:
        return True
    return torch.is_grad_enabled() and any(x.requires_grad for x in inputs)
