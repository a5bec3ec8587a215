"""The temporary memory of an optimizer step, measured on meta tensors."""

from __future__ import annotations

import torch

from simdist._src.models.activation_memory import LiveMemoryTracker
from simdist._src.training.optimizers.concurrent_updates import update_together
from simdist._src.training.optimizers.cost_accounting import apply_update, select_donation
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.replica import MAX_CONCURRENT_BATCHES
from simdist._src.training.parallelism.worker_state import WorkerState
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Donation
from simdist._src.worker.program.state_serialization import iter_tensors


async def measure_update_bytes(layout: Layout, worker: Worker, state: WorkerState, may_overwrite: bool) -> int:
    """Return the peak bytes that one worker's optimizer step allocates beside ``state`` and the gradients.

    ``may_overwrite`` is whether the run updates large stacks in place, as it does on the CPU.
    """
    assignments = []
    updates = []
    grads = [torch.empty_like(x) for x in state.params]
    for a, x, grad, rule in zip(layout.assignments, state.params, grads, state.rules, strict=True):
        is_large = select_donation(Donation(), a, torch.empty(()).expand(x.shape), {}) is not None
        is_in_place = may_overwrite and is_large and a.rule.steps_in_place(rule, x.dtype)
        if not (is_in_place and a.rule.elementwise):  # such a step needs no temporaries
            named = a.worker(worker).labelled("optimizer", a.stack.title, method=a.rule.name)
            assignments.append(a)
            updates.append(apply_update(a, x, grad, rule, a.rule.lr, named, Donation() if is_in_place else None))
    tracker = LiveMemoryTracker([*grads, *iter_tensors(state)])
    with tracker:
        await update_together(assignments, updates, worker, MAX_CONCURRENT_BATCHES if layout.batched else None)
    return tracker.peak
