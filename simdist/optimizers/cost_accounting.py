"""How rules and schedules say what an update computes, so that all programs pay alike."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from simdist.compute_types import format_of
from simdist.linalg.costs import Cost
from simdist.optimizers.param_groups import Assignment
from simdist.program import Worker
from simdist.program.purity_checks import isolate_inputs, pure


async def book(worker: Worker, what: str, dtype: torch.dtype, *costs: Cost, compressed: int = 0) -> None:
    """Let a worker compute what costs so much, on numbers of this format if a cost names none.

    Args:
        compressed: how many numbers are compressed, if that is what is done (``compute.codec: free`` frees it).
    """
    for cost in costs:
        await worker.compute(
            cost.flops,
            what,
            memory_bytes=cost.numbers * dtype.itemsize,
            work=cost.work,
            format=cost.format or format_of(dtype),
            kernels=cost.kernels,
            numbers=compressed,
        )


async def updated(a: Assignment, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker) -> tuple[Tensor, Any]:
    """Return what :meth:`Rule.update` does, and book its pass over all numbers, as one fused kernel makes it.

    Gradients are read, parameters and states read and written: no update moves less. Dummies that fill a stack are left
    out. What a rule computes beyond :attr:`Rule.operations` it books itself.

    Raises:
        ProgramError: see :func:`simdist.program.purity_checks.pure`.
    """
    (x, grad, state), shared = isolate_inputs(a.rule, (x, grad, state))
    with pure(f"optimizer {a.rule.name!r}", shared, "parameters, a gradient or its state"):
        new, later = await a.rule.update(a.stack, x, grad, state, lr, worker)
    moved = (1 - a.stack.padding) * (3 * worker.ops.own_bytes(new) + 2 * a.rule.state_bytes(later, worker))
    flops = a.rule.operations * (1 - a.stack.padding) * a.stack.local_numel
    await worker.compute(flops, "update", memory_bytes=moved, work="elementwise", kernels=1)
    return new, later
