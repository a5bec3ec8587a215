"""Partitioning of an ``nn.Module`` into FSDP units, with FLOPs measured from forward and backward passes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from simdist._src.base.compute_types import PassOperators, add_operators, derive_backward
from simdist._src.models.flops import Completions, FlopCounter, again, storage_of, tensors_in, unknown_work
from simdist._src.models.flops.autocast import watch_autocast
from simdist._src.models.flops.zero_flop_ops import is_view
from simdist._src.models.module_adapter.execution_order import (
    build_segments,
    merge_sequences,
    part_flops,
    segment_indices,
    sum_by_unit,
)
from simdist._src.models.module_adapter.grad_order import RecordedBackward, gradients_in_order
from simdist._src.models.module_adapter.layout import unit_of
from simdist._src.models.module_adapter.matmul_dtypes import attach_dtypes
from simdist._src.models.module_adapter.unit_tracker import ROOT, CallPart, UnitTracker
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.meta_shape_cache import EagerDispatchMode
from simdist._src.worker.program.saved_tensors import hook_saved_tensors


class MeasuredUnits(NamedTuple):
    """The FSDP units of a module and their measured costs.

    Attributes:
        units: The root unit if it has parameters, then the other units in order of first call, then unused units.
        stretches: The forward pass in execution order, as uninterrupted pieces of the units' calls.
        notes: Messages for the user about uncounted operations and about batches that differ in cost.
        saved_bytes: The activations that the first batch saves for backward, with two gradients of the largest one.
    """

    units: tuple[Unit, ...]
    stretches: tuple[ForwardSegment, ...]
    notes: tuple[str, ...]
    saved_bytes: int = 0

    @property
    def calls(self) -> tuple[str, ...]:
        """Unit names in call order, with one entry per call and without the root."""
        return tuple(segment.unit for segment in self.stretches if segment.begins and segment.unit != ROOT)


def measure_units(
    module: nn.Module,
    losses: Sequence[Callable[[], Tensor]],
    params: Mapping[str, Tensor],
    specs: Sequence[ParamSpec],
    names: Sequence[str],
) -> MeasuredUnits:
    """Partition a module into FSDP units and count the forward and backward FLOPs of each.

    Work outside any unit's call, such as a readout that uses the model's parameters directly, is charged to the root. A
    submodule whose parameters are used although it is never called cannot be a unit, because FSDP2 would not gather
    them. Its parameters go to the innermost enclosing unit that is called, or to the root.

    If batches differ in the work they cause (idle experts, dropped layers, variable sequence lengths), the FLOPs are
    averaged and every unit called by any batch is included.

    Args:
        losses: Functions that each run the module on one batch and return the loss.
        params: The module's parameters. Those that require grad are differentiated.
        specs: The name, shape and optimizer role of each parameter.
        names: Names of the submodules to treat as units.
    """
    passes = [_measure_pass(module, losses[0], params, names)]
    samples = [(passes[0].calls, passes[0].forward.flops)]
    samples += [_forward_work(module, loss, names) for loss in losses[1:]]
    varies = len(set(samples)) > 1
    if varies:
        passes += [_measure_pass(module, loss, params, names) for loss in losses[1:]]
    calls = merge_sequences([item.calls for item in passes])
    uncalled = [name for name in names if name not in calls]
    used: set[str] = set()
    if uncalled:
        for loss in losses[: len(passes)]:
            used |= _find_used_submodules(module, uncalled, loss)
    units = [name for name in names if name not in used]
    members: dict[str, list[ParamSpec]] = {name: [] for name in (ROOT, *units)}
    for spec in specs:
        members[unit_of(spec.name, units)].append(spec)
    order = dict.fromkeys([ROOT, *calls, *units])
    present = [name for name in order if members[name]]
    home = {name: _charged_unit(name, present) for name in (ROOT, *names)}

    def mean(of: Callable[[_PassStats], Mapping[str, float]]) -> dict[str, float]:
        means: dict[str, float] = defaultdict(float)
        for item in passes:
            for name, size in of(item).items():
                means[home[name]] += size / len(passes)
        return means

    differentiated = set[tuple[str, int]]().union(*(item.differentiated for item in passes))
    stretches = build_segments([item.flops for item in passes], home, {(ROOT, 0), *differentiated})
    stretches = _attach_operators(stretches, passes)
    dtype = next(iter(params.values())).dtype
    stretches = attach_dtypes(stretches, [(item.forward, item.parts[: item.ahead]) for item in passes], dtype)
    needed, spared = mean(lambda item: item.needed), mean(lambda item: item.spared)
    work = {name: sum(item.forward_flops for item in stretches if item.unit == name) for name in present}
    numbered = {name: number for number, name in enumerate(params, 1)}
    notes = [unknown_work([counter for item in passes for counter in (item.forward, item.backward)])]
    if varies:
        flops = [work for _, work in samples]
        sets = len({frozenset(route) for route, _ in samples})
        notes.append(
            (
                f"batches differ in cost: the forward passes of {len(samples)} sample batches took {min(flops):,.0f} "
                f"to {max(flops):,.0f} FLOPs"
            )
            + (f" and called {sets} different sets of units" if sets > 1 else "")
            + "; every step is simulated with their mean FLOPs and with all units that any of them called"
        )
    return MeasuredUnits(
        tuple(
            Unit(
                name,
                tuple(members[name]),
                work[name],
                sum(item.backward_flops for item in stretches if item.unit == name),
                name == ROOT,
                sum(item.begins for item in stretches if item.unit == name),
                any(item.differentiated for item in stretches if item.unit == name),
                again(work[name], needed[name], spared[name]),
                gradients_in_order(name, members[name], numbered, [item.seen(stretches) for item in passes], stretches),
            )
            for name in present
        ),
        stretches,
        tuple(note for note in notes if note is not None),
        passes[0].saved_bytes,
    )


class _PassStats(NamedTuple):
    """Measurements of one forward and backward pass.

    Attributes:
        calls: FSDP unit names in forward call order, excluding checkpoint recomputation.
        differentiated: The (unit, call index) pairs that the backward pass ran through.
        parts: The uninterrupted pieces of unit calls that ran, including checkpoint recomputation.
        ahead: Number of leading ``parts`` that belong to the forward pass.
        flops: The (forward, backward) FLOPs of each forward part.
        needed: Forward FLOPs of each unit up to the last tensor saved for backward.
        spared: The FLOPs within ``needed`` that selective activation checkpointing does not recompute.
        completions: The points at which gradients became ready.
        saved_bytes: See :class:`MeasuredUnits`.
    """

    calls: tuple[str, ...]
    differentiated: Collection[tuple[str, int]]
    forward: FlopCounter
    backward: FlopCounter
    parts: Sequence[CallPart]
    ahead: int
    flops: Mapping[CallPart, tuple[float, float]]
    needed: Mapping[str, float]
    spared: Mapping[str, float]
    completions: Completions
    saved_bytes: int

    def seen(self, stretches: Sequence[ForwardSegment]) -> RecordedBackward:
        """Return when each gradient became ready, relative to the segments of the forward pass in ``stretches``."""
        return RecordedBackward(
            self.completions.seen, segment_indices(self.parts, self.ahead, stretches), self.backward.by_owner
        )


def _attach_operators(segments: Sequence[ForwardSegment], passes: Sequence[_PassStats]) -> tuple[ForwardSegment, ...]:
    """Return the segments with their operators by kind, averaged over the passes."""
    forward = [PassOperators() for _ in segments]
    recomputed = [PassOperators() for _ in segments]
    for item in passes:
        for part, index in enumerate(segment_indices(item.parts, item.ahead, segments)):
            for totals, counter in ((forward, item.forward), (recomputed, item.backward)):
                share = counter._sum_operators([part]).scale(1 / len(passes))
                totals[index] = add_operators([totals[index], share]) or share
    return tuple(map(_add_backward, segments, forward, recomputed, strict=True))


def _add_backward(segment: ForwardSegment, forward: PassOperators, recomputed: PassOperators) -> ForwardSegment:
    """Return a segment with its operators, given those that the module's own activation checkpointing repeats."""
    backward = derive_backward(forward, segment.forward_flops, segment.backward_flops - recomputed.attention_flops)
    # Repeated matmuls are part of the backward FLOPs, and so of the derived operators.
    others = PassOperators(recomputed.attention_flops, recomputed.attention_executed, 0.0, recomputed.activations)
    return segment._replace(forward_operators=forward, backward_operators=add_operators([backward, others]))


def _measure_pass(
    module: nn.Module,
    loss: Callable[[], Tensor],
    params: Mapping[str, Tensor],
    names: Sequence[str],
    saves: bool = True,
) -> _PassStats:
    tracker = UnitTracker(module, names)
    forward, backward = FlopCounter(tracker.current_part), FlopCounter(tracker.current_part)
    completions = Completions(params, backward, lambda: tracker.latest_part)
    #: Unit -> (part that last saved a tensor for backward, that part's FLOPs and spared FLOPs at that time).
    last_saved: dict[str, tuple[int, float, float]] = {}
    saved: dict[int, int] = {}

    def note(x: Tensor) -> Tensor:
        with torch._C.DisableTorchFunction():
            if x.layout == torch.strided and not isinstance(x if x._base is None else x._base, nn.Parameter):
                saved[storage_of(x)] = x.untyped_storage().nbytes()
        part = tracker.current_part()
        last_saved[tracker.parts[part].unit] = part, forward.by_owner[part], forward.spared[part]
        return x

    with tracker.track():
        try:
            with watch_autocast(), forward, hook_saved_tensors(note) if saves else nullcontext():
                value = loss()
        except RuntimeError as error:
            if not saves or "saved tensor hooks" not in str(error):
                raise
            # The module uses torch.func transforms, which do not support saved tensor hooks.
            return _measure_pass(module, loss, params, names, saves=False)
        calls, forward_parts = tuple(tracker.calls), len(tracker.parts)
        if value.requires_grad:
            with backward, completions.watching():
                _run_backward(value, params, module)
    needed, spared = dict[str, float](), dict[str, float]()
    for unit, (last, done, spared_flops) in last_saved.items():
        before = [part for part, owner in enumerate(tracker.parts[:last]) if owner.unit == unit]
        needed[unit] = done + sum(forward.by_owner.get(part, 0.0) for part in before)
        spared[unit] = spared_flops + sum(forward.spared.get(part, 0.0) for part in before)
    # Reentrant checkpointing runs the forward pass without gradients, then repeats the calls in reverse order.
    call_counts = Counter(calls)
    differentiated = {
        (unit, call if call < call_counts[unit] else 2 * call_counts[unit] - 1 - call)
        for unit, call in tracker.differentiated
    }
    return _PassStats(
        calls,
        differentiated,
        forward,
        backward,
        tracker.parts,
        forward_parts,
        part_flops(forward.by_owner, backward.by_owner, tracker.parts, forward_parts),
        needed if saves else sum_by_unit(forward.by_owner, tracker.parts),
        spared,
        completions,
        sum(saved.values()) + 2 * max(saved.values(), default=0),
    )


def _forward_work(module: nn.Module, loss: Callable[[], Tensor], names: Sequence[str]) -> tuple[tuple[str, ...], float]:
    """Run one forward pass and return the FSDP units called and the total FLOPs."""
    tracker, counter = UnitTracker(module, names), FlopCounter()
    with tracker.track(), counter:
        loss()
    return tuple(tracker.calls), counter.flops


def _run_backward(value: Tensor, params: Mapping[str, Tensor], module: nn.Module) -> None:
    """Run the backward pass, then restore the previous ``grad`` attributes.

    This calls the autograd engine directly, because ``backward()`` and ``grad()`` disable the function mode that
    records untraced operations. Gradients are accumulated as in ``backward()``, since reentrant checkpointing does not
    support ``grad()``. Multithreading is off because autograd sequence numbers are per thread, and CUDA would use its
    own backward thread.
    """
    leaves = [*params.values(), *module.parameters()]
    before = [x.grad for x in leaves]
    with torch.autograd.set_multithreading_enabled(False):
        torch.autograd.Variable._execution_engine.run_backward(
            (value,), (torch.ones_like(value),), False, False, (), allow_unreachable=True, accumulate_grad=True
        )
    for x, grad in zip(leaves, before, strict=True):
        x.grad = grad


def _charged_unit(name: str, present: Sequence[str]) -> str:
    """Return the innermost FSDP unit in ``present`` that is or contains the submodule ``name``, else ``present[0]``."""
    enclosing = [other for other in present if name == other or name.startswith(f"{other}.")]
    return max(enclosing, key=len, default=present[0])


def _find_used_submodules(module: nn.Module, names: Collection[str], run: Callable[[], Any]) -> set[str]:
    """Return the submodules among ``names`` whose parameters the forward pass reads."""
    reads = _StorageReadTracker()

    def watch(*_: Any) -> None:
        # Look up storages inside the call, after the parameter values have been loaded into the module.
        for name in names:
            reads.watched.update((storage_of(x), name) for x in module.get_submodule(name).parameters())

    with module.register_forward_pre_hook(watch), reads:
        run()
    return reads.found


class _StorageReadTracker(EagerDispatchMode):
    """Dispatch mode that records which watched storages are read. View operations do not count as reads."""

    def __init__(self) -> None:
        super().__init__()
        self.watched: dict[int, str] = {}
        self.found: set[str] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.watched and not is_view(func):
            read = (self.watched.get(storage_of(x)) for x in tensors_in((args, kwargs)))
            self.found.update(name for name in read if name is not None)
        return func(*args, **kwargs)
