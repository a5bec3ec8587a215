"""Activation memory of a user's module by FSDP unit call, measured in one training pass on the meta device."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from simdist._src.base.compute_types import Checkpointing
from simdist._src.models.activation_memory import LiveMemoryTracker, with_checkpointing, with_fused_kernels
from simdist._src.models.flops import as_written, storage_of, tensors_in
from simdist._src.models.module_adapter.execution_order import segment_indices
from simdist._src.models.module_adapter.input_casts import cast_meta_module
from simdist._src.models.module_adapter.matmul_dtypes import list_unit_names
from simdist._src.models.module_adapter.meta_support import support_meta_device
from simdist._src.models.module_adapter.unit_tracker import UnitTracker
from simdist._src.models.workload import Footprint
from simdist._src.worker.program.forward_segment import ForwardSegment
from simdist._src.worker.program.meta_shape_cache import MetaShapeMode
from simdist._src.worker.program.state_serialization import count_bytes


def module_footprints(
    module: nn.Module,
    stretches: Sequence[ForwardSegment],
    batch: Any,
    run: Callable[[nn.Module], Tensor],
    dtype: torch.dtype,
    checkpointing: Checkpointing,
) -> tuple[Footprint, ...] | None:
    """Return the activation memory of each of ``stretches``, or None if the module cannot run on the meta device.

    Args:
        stretches: The forward pass as a sequence of segments, each an uninterrupted piece of one FSDP unit's call.
        batch: One worker's batch, in its original dtypes.
        run: Function that computes the loss of one worker's batch on the meta device.
        dtype: The parameter dtype to measure with.
    """
    device = next(module.parameters()).device
    if device.type != "meta":
        return None
    units = list_unit_names(stretches)
    try:
        with (
            cast_meta_module(module, units, dtype),
            _checkpointed(module, units, checkpointing),
            as_written(),
            MetaShapeMode(),
            support_meta_device(device),
        ):
            first, *others = _measure_footprints(module, units, stretches, with_fused_kernels(run))
    except Exception:  # a module that reads tensor values may raise anything
        return None
    # The batch stays in memory until the next one is loaded.
    batch_bytes = count_bytes(batch)
    first = first._replace(
        forward=first.forward + batch_bytes, kept=first.kept + batch_bytes, held=first.held + batch_bytes
    )
    return (first, *others)


@contextmanager
def _checkpointed(module: nn.Module, units: Sequence[str], checkpointing: Checkpointing) -> Iterator[None]:
    """Temporarily apply activation checkpointing to the ``forward`` method of each FSDP unit."""
    with ExitStack() as restore:
        for name in units:
            unit: Any = module.get_submodule(name)
            if "forward" in vars(unit):
                restore.callback(setattr, unit, "forward", unit.forward)
            else:
                restore.callback(delattr, unit, "forward")
            unit.forward = with_checkpointing(with_fused_kernels(unit.forward), checkpointing)
        yield


class _PartMemoryTracker(LiveMemoryTracker):
    """Tracker of the start, peak and end memory of each part, an uninterrupted piece of one FSDP unit's call."""

    def __init__(self, module: nn.Module, owners: UnitTracker) -> None:
        super().__init__([*module.parameters(), *module.buffers()])
        self.running = 0
        #: Part index -> live bytes [at the start, at the peak, at the end].
        self.seen: dict[int, list[float]] = {}
        self._tracker = owners

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.enter(self._tracker.current_part())
        out = super().__torch_dispatch__(func, types, args, kwargs)
        stats = self.seen[self.running]
        stats[1] = max(stats[1], self.peak)
        return out

    def enter(self, part: int) -> None:
        """Attribute further allocations to the piece of an FSDP unit's call that has the index ``part``."""
        # The previous operation's temporaries have been freed by now.
        self.end()
        self.running = part
        self.seen.setdefault(part, [self.live_bytes] * 3)
        self.reset_peak()

    def end(self) -> None:
        """Record the currently allocated bytes as the end memory of the part of the model that was running."""
        if self.running in self.seen:
            self.seen[self.running][2] = self.live_bytes


def _measure_footprints(
    module: nn.Module, units: Sequence[str], stretches: Sequence[ForwardSegment], run: Callable[[nn.Module], Tensor]
) -> tuple[Footprint, ...]:
    tracker, gradients = UnitTracker(module, units), defaultdict[int, float](float)
    live, outputs = _PartMemoryTracker(module, tracker), list[Any]()
    with ExitStack() as hooks:
        # Most training loops keep the model's output alive until the next step.
        hooks.enter_context(module.register_forward_hook(lambda _, args, output: outputs.append(output)))
        hooks.enter_context(tracker.track())
        with live:
            loss = run(module)
            live.end()
        count = len(tracker.parts)
        forward_stats, live.seen = live.seen, {}
        for x in module.parameters():
            if x.requires_grad:
                added = x.register_post_accumulate_grad_hook(lambda x: _add_gradient_bytes(gradients, live.running, x))
                hooks.callback(added.remove)
        with live, torch.autograd.set_multithreading_enabled(False):
            loss.backward()
    segment_of, rows = segment_indices(tracker.parts, count, stretches), [[0.0] * 5 for _ in stretches]
    for part, (start, peak, end) in sorted(forward_stats.items()):
        row = rows[segment_of[part]]
        row[0] = max(row[0], row[1] + peak - start)
        row[1] += end - start
    for part, (start, peak, _) in live.seen.items():
        row = rows[segment_of[part]]
        row[3] = max(row[3], peak - start)
        row[4] += gradients[part]
    # The model's output belongs to the last segment, since the root returns last.
    rows[-1][2] = float(sum({storage_of(x): x.untyped_storage().nbytes() for x in tensors_in(outputs)}.values()))
    return tuple(Footprint(*row) for row in rows)


def _add_gradient_bytes(gradients: dict[int, float], part: int, x: Tensor) -> None:
    gradients[part] += x.numel() * x.element_size()
