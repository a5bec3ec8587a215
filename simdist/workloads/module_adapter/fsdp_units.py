"""FSDP units of an ``nn.Module``, with the FLOPs of each, from passes forward and backward."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._python_dispatch import TorchDispatchMode

from simdist.program.forward_segment import Stretch
from simdist.workloads.flops import (
    Completions,
    FlopCounter,
    again,
    storage_of,
    tensors_in,
    unknown_work,
)
from simdist.workloads.flops.zero_flop_ops import is_view
from simdist.workloads.module_adapter.execution_order import by_unit, merged, part_flops, places, route
from simdist.workloads.module_adapter.grad_order import WatchedPass, gradients_in_order
from simdist.workloads.module_adapter.layout import unit_of
from simdist.workloads.module_adapter.unit_tracker import ROOT, CallPart, Owners
from simdist.workloads.workload import ParamSpec, Unit


class Measured(NamedTuple):
    """A module cut into units, as forward and backward passes showed them.

    Attributes:
        units: the root first, if it holds parameters; then in the order in which the forward pass first calls them; at
            the end those that it never calls and whose parameters it does not use otherwise.
        stretches: what a forward pass runs of them, in order.
        notes: what the user should know: work that could not be counted, batches that differ.
        moved: of each unit, the bytes that forward and backward operations read and write. Kernels that fuse move less.
    """

    units: tuple[Unit, ...]
    stretches: tuple[Stretch, ...]
    notes: tuple[str, ...]
    moved: dict[str, tuple[float, float]]

    @property
    def calls(self) -> tuple[str, ...]:
        """Names of the units in the order of all calls, the root left out."""
        return tuple(one.unit for one in self.stretches if one.begins and one.unit != ROOT)


def measured_units(
    module: nn.Module,
    losses: Sequence[Callable[[], Tensor]],
    params: Mapping[str, Tensor],
    specs: Sequence[ParamSpec],
    names: Sequence[str],
) -> Measured:
    """Cut a module into units and count each, forward and backward.

    What no unit's own call does (a read-out that uses the model's parameters directly) is the root's. A unit that is
    never called, while something else uses its parameters, is no unit of its own: FSDP2 would not have gathered them.
    They are then the innermost called unit's around it, or the root's.

    Where batches differ in what they run (experts that get nothing, layers that are dropped, sequences of any length),
    the mean of all is taken, and every unit that one of them calls.

    Args:
        losses: of one worker's batch each: run the module on it.
        params: leaves; those that require grad are differentiated.
        specs: of the parameters.
        names: submodules that are units.
    """
    passes = [_counted(module, losses[0], params, names)]
    seen = [(passes[0].calls, passes[0].forward.flops)]
    seen += [_forward_work(module, loss, names) for loss in losses[1:]]
    varies = len(set(seen)) > 1
    if varies:
        passes += [_counted(module, loss, params, names) for loss in losses[1:]]
    calls = merged([one.calls for one in passes])
    uncalled = [name for name in names if name not in calls]
    used = set[str]().union(*(_used(module, uncalled, loss) for loss in losses[: len(passes)])) if uncalled else set()

    units = [name for name in names if name in calls or name not in used]
    members: dict[str, list[ParamSpec]] = {name: [] for name in (ROOT, *units)}
    for spec in specs:
        members[unit_of(spec.name, units)].append(spec)
    order = dict.fromkeys([ROOT, *calls, *units])
    present = [name for name in order if members[name]]
    home = {name: _home(name, present) for name in (ROOT, *names)}

    def mean(of: Callable[[_Pass], Mapping[str, float]]) -> dict[str, float]:
        found: dict[str, float] = defaultdict(float)
        for one in passes:
            for name, size in of(one).items():
                found[home[name]] += size / len(passes)
        return found

    differentiated = set[tuple[str, int]]().union(*(one.differentiated for one in passes))
    stretches = route([one.flops for one in passes], home, {(ROOT, 0), *differentiated})
    read, written = mean(lambda one: one.read), mean(lambda one: one.written)
    needed, spared = mean(lambda one: one.needed), mean(lambda one: one.spared)
    work = {name: sum(one.forward_flops for one in stretches if one.unit == name) for name in present}
    numbered = {name: number for number, name in enumerate(params, 1)}
    notes = [unknown_work([counter for one in passes for counter in (one.forward, one.backward)])]
    if varies:
        flops = [work for _, work in seen]
        sets = len({frozenset(route) for route, _ in seen})
        notes.append(
            f"batches differ in what they run: forward passes of {len(seen)} of them took {min(flops):,.0f} to "
            f"{max(flops):,.0f} FLOPs"
            + (f" and called {sets} different sets of units" if sets > 1 else "")
            + "; every step is priced as their mean, with all units that one of them called"
        )
    return Measured(
        tuple(
            Unit(
                name,
                tuple(members[name]),
                work[name],
                sum(one.backward_flops for one in stretches if one.unit == name),
                name == ROOT,
                sum(one.begins for one in stretches if one.unit == name),
                any(one.differentiated for one in stretches if one.unit == name),
                again(work[name], needed[name], spared[name]),
                gradients_in_order(name, members[name], numbered, [one.seen(stretches) for one in passes], stretches),
            )
            for name in present
        ),
        stretches,
        tuple(note for note in notes if note is not None),
        {name: (read[name], written[name]) for name in present},
    )


class _Pass(NamedTuple):
    """A forward and a backward pass.

    Attributes:
        calls: units in the order of the forward pass; what a checkpoint runs again is not among them.
        differentiated: (unit, call) that the backward pass went through.
        parts: what units ran; ``ahead``: how many of them in the forward pass.
        flops: of each of these, forward and backward.
        needed: forward FLOPs of each unit up to the last tensor that is kept for its backward pass.
        spared: of these, what selective activation checkpointing keeps the results of.
        read: bytes that forward operations read and write, by unit; ``written`` those of backward ones.
        completions: when gradients were complete.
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
    read: Mapping[str, float]
    written: Mapping[str, float]
    completions: Completions

    def seen(self, stretches: Sequence[Stretch]) -> WatchedPass:
        """Return when gradients were complete, on a route."""
        return WatchedPass(self.completions.seen, places(self.parts, self.ahead, stretches), self.backward.by_owner)


def _counted(
    module: nn.Module,
    loss: Callable[[], Tensor],
    params: Mapping[str, Tensor],
    names: Sequence[str],
    saves: bool = True,
) -> _Pass:
    owners = Owners(module, names)
    forward, backward = FlopCounter(owners.part), FlopCounter(owners.part)
    completions = Completions(params, backward, owners.latest)
    #: of each unit, the part in which something was kept last, and what had been done of it by then
    kept: dict[str, tuple[int, float, float]] = {}

    def note(x: Tensor) -> Tensor:
        part = owners.part()
        kept[owners.parts[part].unit] = part, forward.by_owner[part], forward.spared[part]
        return x

    with owners.watching():
        try:
            with forward, saved_tensors_hooks(note, lambda x: x) if saves else nullcontext():
                value = loss()
        except RuntimeError as error:
            if not saves or "saved tensor hooks" not in str(error):
                raise
            # derivatives by torch.func inside of the module: nobody may look at what they keep
            return _counted(module, loss, params, names, saves=False)
        calls, ahead = tuple(owners.calls), len(owners.parts)
        if value.requires_grad:
            with backward, completions.watching():
                _differentiate(value, params, module)
    needed, spared = dict[str, float](), dict[str, float]()
    for unit, (last, done, without) in kept.items():
        before = [part for part, owner in enumerate(owners.parts[:last]) if owner.unit == unit]
        needed[unit] = done + sum(forward.by_owner.get(part, 0.0) for part in before)
        spared[unit] = without + sum(forward.spared.get(part, 0.0) for part in before)
    # a reentrant checkpoint runs forward without gradients, and each call once more, the last one first
    times = Counter(calls)
    differentiated = {
        (unit, call if call < times[unit] else 2 * times[unit] - 1 - call) for unit, call in owners.differentiated
    }
    return _Pass(
        calls,
        differentiated,
        forward,
        backward,
        owners.parts,
        ahead,
        part_flops(forward.by_owner, backward.by_owner, owners.parts, ahead),
        needed if saves else by_unit(forward.by_owner, owners.parts),
        spared,
        by_unit(forward.moved, owners.parts),
        by_unit(backward.moved, owners.parts),
        completions,
    )


def _forward_work(module: nn.Module, loss: Callable[[], Tensor], names: Sequence[str]) -> tuple[tuple[str, ...], float]:
    """Return the units that a forward pass calls, and its FLOPs."""
    owners, counter = Owners(module, names), FlopCounter()
    with owners.watching(), counter:
        loss()
    return tuple(owners.calls), counter.flops


def _differentiate(value: Tensor, params: Mapping[str, Tensor], module: nn.Module) -> None:
    """Run the backward pass, and take away what it leaves.

    As ``backward`` does, not ``grad``, which reentrant checkpoints (``torch.utils.checkpoint``) refuse; and by
    autograd's engine itself, as both switch off what notes work outside of torch. On one thread: CUDA has its own for
    backward passes, and numbers of autograd's nodes are counted by thread.
    """
    leaves = [*params.values(), *module.parameters()]
    before = [x.grad for x in leaves]
    with torch.autograd.set_multithreading_enabled(False):
        torch.autograd.Variable._execution_engine.run_backward(
            (value,), (torch.ones_like(value),), False, False, (), allow_unreachable=True, accumulate_grad=True
        )
    for x, grad in zip(leaves, before, strict=True):
        x.grad = grad


def _home(name: str, present: Sequence[str]) -> str:
    """Return the unit that stands for one without parameters of its own: the innermost around it, else the first."""
    around = [other for other in present if name == other or name.startswith(f"{other}.")]
    return max(around, key=len, default=present[0])


def _used(module: nn.Module, names: Collection[str], run: Callable[[], Any]) -> set[str]:
    """Return those of some submodules whose parameters a forward pass uses without calling them."""
    reads = _Reads()

    def watch(*_: Any) -> None:
        # the module holds the parameters that it is run with only while it runs
        for name in names:
            reads.watched.update((storage_of(x), name) for x in module.get_submodule(name).parameters())

    hook = module.register_forward_pre_hook(watch)
    try:
        with reads:
            run()
    finally:
        hook.remove()
    return reads.found


class _Reads(TorchDispatchMode):
    """Notes whose memory operations read, views of it aside."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.watched: dict[int, str] = {}
        self.found: set[str] = set()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # see FlopCounter

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.watched and not is_view(func):
            read = (self.watched.get(storage_of(x)) for x in tensors_in((args, kwargs)))
            self.found.update(name for name in read if name is not None)
        return func(*args, **kwargs)
