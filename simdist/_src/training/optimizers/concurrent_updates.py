"""Concurrent optimizer steps on several stacks of same-shape parameters, so that their collectives overlap."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Sequence
from typing import Any

from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.concurrency import together_in_exchanges


async def update_together(
    assignments: Iterable[Assignment],
    updates: Sequence[Coroutine[Any, Any, Any]],
    worker: Worker,
    at_once: int | None = None,
) -> list[Any]:
    """Run ``updates``, one optimizer step per parameter group in ``assignments``, concurrently; return the results.

    ``at_once`` limits how many steps run at a time. If a group's matrices do not divide evenly among ranks, the
    leftover matrices can need extra collectives that delay the group. Without ``at_once``, all groups then wait for
    each other before each cross-replica collective. Issuing these collectives together pays their latency only once.
    """
    if at_once is None and any(_has_leftovers(a, worker) for a in assignments):
        return await together_in_exchanges(*updates)
    return await together(*updates, at_once=at_once)


def _has_leftovers(assignment: Assignment, worker: Worker) -> bool:
    stack = assignment.stack
    multiple = stack._slices if stack._slices > 1 else assignment.rule.multiple(stack.mesh)
    if stack.mesh.replicas == 1 or StackAxis.over_replicas(stack, worker).sent % multiple == 0:
        return False
    return stack.mesh.shards == 1 or assignment.rule.syncs_replicas(stack.shape, stack.mesh)
