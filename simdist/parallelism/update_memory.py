"""The temporary memory of an optimizer step, measured on meta tensors."""

from __future__ import annotations

import torch

from simdist.optimizers.concurrent_updates import update_together
from simdist.optimizers.cost_accounting import apply_update, select_donation
from simdist.parallelism.layout import Layout
from simdist.parallelism.replica import MAX_CONCURRENT_BATCHES
from simdist.parallelism.worker_state import WorkerState
from simdist.program import Worker
from simdist.program.program import Donation
from simdist.program.state_serialization import iter_tensors
from simdist.workloads.activation_memory import LiveMemoryTracker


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
