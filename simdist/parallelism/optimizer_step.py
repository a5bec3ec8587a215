"""The optimizer update of all of a worker's parameter stacks."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist.optimizers.base import Closure
from simdist.optimizers.cost_accounting import apply_update, prepare_updates, select_donation
from simdist.optimizers.param_groups import Assignment, restore_unused_params
from simdist.parallelism.job import Job
from simdist.parallelism.layout import Layout, Values
from simdist.parallelism.worker_state import WorkerState
from simdist.program import Worker, together
from simdist.program.program import Donation

#: Matches ``AsyncRuntime(all_tasks, max_concurrent_tasks=3)`` in microsoft/dion 0a059a4, dion/dion.py.
MAX_CONCURRENT_BATCHES = 3


async def update_stacks(
    job: Job,
    layout: Layout,
    worker: Worker,
    state: WorkerState,
    reduced: Values,
    reached: Values,
    step: int,
    donation: Donation | None,
    closure: Closure | None,
) -> tuple[list[Tensor], list[Any]]:
    """Return the new parameters and optimizer states, given the gradients ``reduced``, which this empties."""
    stacked = layout.stack(reduced)
    # Free the unstacked gradients early: a cohort holds a copy for each replica if the replicas differ.
    reduced.clear()

    def named(a: Assignment) -> Worker:
        # Diagnostics cover only matrices that are split across all shards.
        handle = a.worker(worker.measuring(job.measures(step) and not a.whole))
        return handle.labelled("optimizer", a.stack.title, method=job.rule.name)

    states = await prepare_updates(layout.assignments, state.params, stacked, state.rules, worker, closure)
    updates = [
        apply_update(a, x, grad, rule, job.lr(a.rule, step), named(a), select_donation(donation, a, x, reached))
        for a, x, grad, rule in zip(layout.assignments, state.params, stacked, states, strict=True)
    ]
    del stacked
    results = await together(*updates, at_once=MAX_CONCURRENT_BATCHES if layout.batched else None)
    if reached:
        before = zip(state.params, state.rules, strict=True)
        every = zip(layout.assignments, before, results, strict=True)
        results = [restore_unused_params(a, reached, old, new) for a, old, new in every]
    return [x for x, _ in results], [rule for _, rule in results]
