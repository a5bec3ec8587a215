"""The memory of a module's stretches, from one forward and backward pass on shapes alone."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from simdist.compute_types import Checkpointing
from simdist.program.forward_segment import Stretch
from simdist.workloads.activation_memory import Live, checkpointed, on_gpu
from simdist.workloads.flops import as_written, storage_of, tensors_in
from simdist.workloads.module_adapter.execution_order import places
from simdist.workloads.module_adapter.grouped_mm import grouped_mm_in_any_dtype
from simdist.workloads.module_adapter.unit_tracker import ROOT, Owners
from simdist.workloads.workload import Footprint


def module_footprints(
    module: nn.Module,
    stretches: Sequence[Stretch],
    batch: Any,
    run: Callable[[nn.Module], Tensor],
    dtype: torch.dtype,
    checkpointing: Checkpointing,
) -> tuple[Footprint, ...] | None:
    """Return the footprint of each stretch; None where the module does not run on shapes alone.

    Args:
        batch: one worker's, as it is given.
        run: returns the loss of one worker's batch on the meta device.
        dtype: of its parameters.
    """
    device = next(module.parameters()).device
    if device.type != "meta":
        return None
    units = sorted({one.unit for one in stretches} - {ROOT})
    try:
        with (
            _in_format(module, dtype),
            _checkpointed(module, units, checkpointing),
            as_written(),
            grouped_mm_in_any_dtype(device),
        ):
            first, *others = _followed(module, units, stretches, on_gpu(run))
    except Exception:  # whatever a user's module raises where it looks at values
        return None
    # it stays until the next one comes
    there = sum(x.numel() * x.element_size() for x in tensors_in(batch))
    first = first._replace(forward=first.forward + there, kept=first.kept + there, held=first.held + there)
    return (first, *others)


@contextmanager
def _in_format(module: nn.Module, dtype: torch.dtype) -> Iterator[None]:
    """Let the module have parameters of another format meanwhile, and no gradients afterwards.

    The module itself, not a copy: functions that were put into it may hold the original.
    """
    before = [(x, x.data, x.grad) for x in module.parameters()]
    for x, _, _ in before:
        x.data, x.grad = x.data.to(dtype), None
    try:
        yield
    finally:
        for x, data, grad in before:
            x.grad = None
            x.data, x.grad = data, grad


@contextmanager
def _checkpointed(module: nn.Module, units: Sequence[str], checkpointing: Checkpointing) -> Iterator[None]:
    """Let units keep no more for their backward pass than is said meanwhile."""
    changed: list[tuple[nn.Module, Any]] = []
    try:
        for name in units:
            unit: Any = module.get_submodule(name)
            changed.append((unit, vars(unit).get("forward")))
            unit.forward = checkpointed(on_gpu(unit.forward), checkpointing)
        yield
    finally:
        for unit, own in changed[::-1]:
            if own is None:
                del unit.forward
            else:
                unit.forward = own


class _PartsLive(Live):
    """Follows what is there while each part runs."""

    def __init__(self, module: nn.Module, owners: Owners) -> None:
        super().__init__([*module.parameters(), *module.buffers()])
        self.running = 0
        #: by part: what was there when it began, the most since, and what is there now
        self.seen: dict[int, list[float]] = {}
        self._owners = owners

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.enter(self._owners.part())
        out = super().__torch_dispatch__(func, types, args, kwargs)
        one = self.seen[self.running]
        one[1] = max(one[1], self.peak)
        return out

    def enter(self, part: int) -> None:
        """Let a part run, or go on."""
        # what the last operation has left to nobody is gone by now
        self.end()
        self.running = part
        self.seen.setdefault(part, [self.now] * 3)
        self.restart()

    def end(self) -> None:
        """Note what is there after all that has run."""
        if self.running in self.seen:
            self.seen[self.running][2] = self.now


def _followed(
    module: nn.Module, units: Sequence[str], stretches: Sequence[Stretch], run: Callable[[nn.Module], Tensor]
) -> tuple[Footprint, ...]:
    owners, gradients = Owners(module, units), defaultdict[int, float](float)
    live, outputs = _PartsLive(module, owners), list[Any]()
    with ExitStack() as hooks:
        # as most training loops hold it until the next step
        held = module.register_forward_hook(lambda _, args, output: outputs.append(output))
        hooks.callback(held.remove)
        hooks.enter_context(owners.watching())
        with live:
            loss = run(module)
            live.end()
        count = len(owners.parts)
        ahead, live.seen = live.seen, {}
        for x in module.parameters():
            if x.requires_grad:
                added = x.register_post_accumulate_grad_hook(lambda x: _add(gradients, live.running, x))
                hooks.callback(added.remove)
        with live, torch.autograd.set_multithreading_enabled(False):
            loss.backward()
    at, found = places(owners.parts, count, stretches), [[0.0] * 5 for _ in stretches]
    for number, (begun, peak, end) in sorted(ahead.items()):
        one = found[at[number]]
        one[0] = max(one[0], one[1] + peak - begun)
        one[1] += end - begun
    for number, (begun, peak, _) in live.seen.items():
        one = found[at[number]]
        one[3] = max(one[3], peak - begun)
        one[4] += gradients[number]
    # the root returns last
    found[-1][2] = float(sum({storage_of(x): x.untyped_storage().nbytes() for x in tensors_in(outputs)}.values()))
    return tuple(Footprint(*one) for one in found)


def _add(gradients: dict[int, float], part: int, x: Tensor) -> None:
    gradients[part] += x.numel() * x.element_size()
