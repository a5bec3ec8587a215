"""Forward and backward passes over one worker's micro-batches, shared by all engines."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.errors import RunError
from simdist.program.objective import Judge, MicroBatch, Objective, Params, Passed


class Found(NamedTuple):
    """The result of forward and backward over all of a worker's micro-batches.

    Attributes:
        gradients: Gradients of all trainable parameters, with zeros for unused ones.
        loss: The loss, followed by the usage flags for :attr:`Objective.tells` if there are any.
        buffers: Model buffers after the last micro-batch.
    """

    gradients: Params
    loss: Tensor
    buffers: Params


def backward(objective: Objective, params: Params, buffers: Params, worker: int) -> Found:
    """Run forward and backward on all micro-batches of a worker and accumulate the gradients.

    Args:
        params: Full parameters, without leading worker axes.
        worker: The worker index to pass to :attr:`Objective.batches`.
    """
    total: Params = {}
    losses = []
    for micro in objective.batches(worker):
        loss, gradients, buffers = passed(objective, params, buffers, micro)
        losses.append(wide(loss))
        for name, grad in gradients.items():
            add(total, name, grad, objective)
    return Found(complete(total, objective, params), told(summed(losses), total, objective), buffers)


def passed(objective: Objective, params: Params, buffers: Params, micro: MicroBatch, workers: int = 1) -> Passed:
    """Run forward and backward on one micro-batch.

    Args:
        workers: Number of workers whose batches are concatenated in ``micro``. The sum of their losses is
            differentiated.

    Raises:
        RunError: If a parameter that was assumed to be unused receives a gradient.
    """

    def part(loss: Tensor) -> Tensor:
        scaled = divided(loss, objective)
        return scaled * workers if workers > 1 else scaled

    with objective.around(micro.draw):
        if objective.differentiate is not None:
            result = objective.differentiate(params, buffers, micro, part)
        else:
            leaves = leaves_of(objective, params)
            trainable = {name: x for name, x in leaves.items() if x.requires_grad}
            value, after = objective.run(leaves, buffers, micro)
            value = part(value)
            grads = torch.autograd.grad(value, list(trainable.values()), allow_unused=True)
            reached = {name: grad for name, grad in zip(trainable, grads, strict=True) if grad is not None}
            result = Passed(value.detach(), reached, after)
    for name in result.gradients:
        check_reached(name, micro, objective)
    return result


def complete(total: Params, objective: Objective, params: Params) -> Params:
    """Return gradients for all trainable parameters, filling in zeros for those missing from ``total``."""
    return {
        name: total[name] if name in total else torch.zeros_like(x, dtype=objective.accumulates)
        for name, x in params.items()
        if objective.differentiates(name)
    }


def told(loss: Tensor, reached: Params, objective: Objective) -> Tensor:
    """Append a usage flag to ``loss`` for each parameter in :attr:`Objective.tells`."""
    if not objective.tells:
        return loss
    return torch.cat([loss.reshape(1), loss.new_tensor([float(name in reached) for name in objective.tells])])


def check_reached(name: str, micro: MicroBatch, objective: Objective) -> None:
    """Reject a gradient for a parameter that was excluded from the optimizer and the reduction as unused.

    Raises:
        RunError: If ``name`` is in ``objective.unreached``.
    """
    if name in objective.unreached:
        raise RunError(
            f"the loss reached parameter {name!r} in step {micro.draw.step}, although it was unused in the trial pass "
            "at startup; expected workload.unreached to list the patterns of the parameters that the loss never uses "
            "([] for none)"
        )


def leaves_of(objective: Objective, params: Params) -> Params:
    """Detach the parameters into autograd leaves, with ``requires_grad`` set only for trainable ones."""
    return {name: x.detach().requires_grad_(objective.differentiates(name)) for name, x in params.items()}


def divided(loss: Tensor, objective: Objective) -> Tensor:
    """Divide a micro-batch loss by the number of micro-batches per step, for gradient accumulation."""
    return loss / objective.count if objective.count > 1 else loss


def add(total: Params, name: str, grad: Tensor, objective: Objective) -> None:
    """Accumulate a micro-batch gradient into ``total[name]``."""
    if objective.accumulates is not None:
        grad = grad.to(objective.accumulates)
    total[name] = total[name] + grad if name in total else grad


def wide(loss: Tensor) -> Tensor:
    """Detach a loss and upcast it to at least float32, since a bfloat16 mean has only three significant digits."""
    return loss.detach().to(torch.promote_types(loss.dtype, torch.float32))


def summed(losses: Sequence[Tensor]) -> Tensor:
    """Sum losses from left to right."""
    total = losses[0]
    for loss in losses[1:]:
        total = total + loss
    return total


def judged(judge: Judge, params: Params, buffers: Params, batches: Sequence[Any], mine: Iterable[int]) -> Tensor:
    """Evaluate the batches at the indices ``mine`` and return one float64 loss per batch, zero for the others.

    Each batch is evaluated by one worker, so summing the results over all workers gives every loss exactly.
    """
    template = next(iter(params.values()))
    losses = torch.zeros(len(batches), dtype=torch.float64, device=template.device)
    with torch.no_grad():
        for i in mine:
            losses[i] = judge(params, buffers, batches[i])
    return losses
