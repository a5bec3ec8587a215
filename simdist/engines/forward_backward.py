"""One worker's forward and backward passes, micro-batch by micro-batch: what every engine runs where workers differ."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.errors import RunError
from simdist.program.objective import Judge, MicroBatch, Objective, Params, Passed


class Found(NamedTuple):
    """Gradients of the parameters that are differentiated (zeros where no loss reaches one), and the objective.

    ``loss`` is with what :attr:`Objective.tells`; ``buffers`` are those after the last micro-batch.
    """

    gradients: Params
    loss: Tensor
    buffers: Params


def backward(objective: Objective, params: Params, buffers: Params, worker: int) -> Found:
    """Run all micro-batches of a worker.

    Args:
        params: full parameters, without leading worker axes.
        worker: as :attr:`Objective.batches` counts them.
    """
    total: Params = {}
    losses = []
    for micro in objective.batches(worker):
        loss, found, buffers = passed(objective, params, buffers, micro)
        losses.append(wide(loss))
        for name, grad in found.items():
            add(total, name, grad, objective)
    return Found(complete(total, objective, params), told(summed(losses), total, objective), buffers)


def passed(objective: Objective, params: Params, buffers: Params, micro: MicroBatch, workers: int = 1) -> Passed:
    """Run a micro-batch forward and backward.

    Args:
        workers: whose batches are joined in it: their losses' sum is differentiated.

    Raises:
        RunError: when a loss reaches what it was not to reach.
    """

    def part(loss: Tensor) -> Tensor:
        mine = divided(loss, objective)
        return mine * workers if workers > 1 else mine

    with objective.around(micro.draw):
        if objective.differentiate is not None:
            found = objective.differentiate(params, buffers, micro, part)
        else:
            leaves = leaves_of(objective, params)
            wanted = {name: x for name, x in leaves.items() if x.requires_grad}
            value, after = objective.run(leaves, buffers, micro)
            value = part(value)
            grads = torch.autograd.grad(value, list(wanted.values()), allow_unused=True)
            reached = {name: grad for name, grad in zip(wanted, grads, strict=True) if grad is not None}
            found = Passed(value.detach(), reached, after)
    for name in found.gradients:
        check_reached(name, micro, objective)
    return found


def complete(total: Params, objective: Objective, params: Params) -> Params:
    """Return gradients of all that is differentiated, zeros where no loss came."""
    return {
        name: total[name] if name in total else torch.zeros_like(x, dtype=objective.accumulates)
        for name, x in params.items()
        if objective.differentiates(name)
    }


def told(loss: Tensor, reached: Params, objective: Objective) -> Tensor:
    """Return the loss with what :attr:`Objective.tells`."""
    if not objective.tells:
        return loss
    return torch.cat([loss.reshape(1), loss.new_tensor([float(name in reached) for name in objective.tells])])


def check_reached(name: str, micro: MicroBatch, objective: Objective) -> None:
    """Refuse a gradient where there was to be none: optimizer and traffic were laid out without it.

    Raises:
        RunError: naming the parameter and what to write.
    """
    if name in objective.unreached:
        raise RunError(
            f"the loss reached parameter {name!r} in step {micro.draw.step}, which it had not done in a trial at the "
            "start; expected workload.unreached: the patterns of those parameters that no loss ever reaches ([] for "
            "none)"
        )


def leaves_of(objective: Objective, params: Params) -> Params:
    """Return the parameters as leaves of a graph; frozen ones are constants."""
    return {name: x.detach().requires_grad_(objective.differentiates(name)) for name, x in params.items()}


def divided(loss: Tensor, objective: Objective) -> Tensor:
    """Return a micro-batch's part of the step's mean, as one divides the loss before ``backward()``."""
    return loss / objective.count if objective.count > 1 else loss


def add(total: Params, name: str, grad: Tensor, objective: Objective) -> None:
    """Add a micro-batch's gradient to those before it."""
    if objective.accumulates is not None:
        grad = grad.to(objective.accumulates)
    total[name] = total[name] + grad if name in total else grad


def wide(loss: Tensor) -> Tensor:
    """Return a loss for reports: in float32 at least, as a mean over workers in bfloat16 would have three digits."""
    return loss.detach().to(torch.promote_types(loss.dtype, torch.float32))


def summed(losses: Sequence[Tensor]) -> Tensor:
    """Return the sum, in order."""
    total = losses[0]
    for loss in losses[1:]:
        total = total + loss
    return total


def judged(judge: Judge, params: Params, buffers: Params, batches: Sequence[Any], mine: Iterable[int]) -> Tensor:
    """Return the validation losses of some batches in their places among all, zeros elsewhere, in float64.

    The others' places are filled by their workers, so that the sum over all is each batch's loss, exactly.
    """
    some = next(iter(params.values()))
    found = torch.zeros(len(batches), dtype=torch.float64, device=some.device)
    with torch.no_grad():
        for place in mine:
            found[place] = judge(params, buffers, batches[place])
    return found
