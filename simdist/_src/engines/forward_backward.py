"""Forward and backward passes with gradient accumulation over one worker's micro-batches."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import RunError
from simdist._src.worker.program.objective import (
    MicroBatch,
    MicroBatchResult,
    Objective,
    Params,
    ValidationFn,
    is_unlabeled,
)


class BackwardResult(NamedTuple):
    """The result of forward and backward over all of a worker's micro-batches.

    Attributes:
        gradients: Gradients of all trainable parameters, with zeros for unused ones.
        loss: The scalar loss, or ``[loss, *flags]`` if some parameters may be unused. Each such parameter's flag is 1
            if it received a gradient, else 0. With :attr:`Objective.counts_unlabeled`, the vector ends with the number
            of micro-batches without labels.
        buffers: Model buffers after the last micro-batch.
    """

    gradients: Params
    loss: Tensor
    buffers: Params


def compute_gradients(objective: Objective, params: Params, buffers: Params, worker: int) -> BackwardResult:
    """Run forward and backward on all micro-batches of rank ``worker``, with the unsharded parameters ``params``."""
    total: Params = {}
    losses = []
    for micro in objective.batches(worker):
        loss, gradients, buffers = run_micro_batch(objective, params, buffers, micro)
        losses.append(upcast_loss(loss))
        for name, grad in gradients.items():
            accumulate_gradient(total, name, grad, objective)
    return BackwardResult(
        fill_missing_gradients(total, objective, params),
        append_usage_flags(sum_losses(losses), total, objective, losses),
        buffers,
    )


def run_micro_batch(
    objective: Objective, params: Params, buffers: Params, micro: MicroBatch, workers: float = 1
) -> MicroBatchResult:
    """Run forward and backward on the micro-batch ``micro``, and return its loss, gradients and new buffers.

    ``objective`` provides the loss, which is divided by the number of gradient accumulation steps. If ``micro``
    concatenates the batches of several ``workers``, or is a part of one, the loss is multiplied by that number.
    Raises RunError if a parameter that was assumed to be unused receives a gradient.
    """

    def scale_loss(loss: Tensor) -> Tensor:
        scaled = scale_for_accumulation(loss, objective)
        scaled = objective.scaler.apply(scaled) if objective.scaler else scaled
        return scaled * workers if workers != 1 else scaled

    with objective.around(micro.draw), objective.compiling():
        if objective.differentiate is not None:
            result = objective.differentiate(params, buffers, micro, scale_loss)
        else:
            leaves = make_autograd_leaves(objective, params)
            trainable = {name: x for name, x in leaves.items() if x.requires_grad}
            value, after = objective.run(leaves, buffers, micro)
            value = scale_loss(value)
            grads = torch.autograd.grad(value, list(trainable.values()), allow_unused=True)
            reached = {name: grad for name, grad in zip(trainable, grads, strict=True) if grad is not None}
            result = MicroBatchResult(value.detach(), reached, after)
    for name in result.gradients:
        reject_unexpected_gradient(name, micro, objective)
    return result.unscale(objective.scaler)


def fill_missing_gradients(total: Params, objective: Objective, params: Params) -> Params:
    """Return the accumulated gradients ``total`` by name, with zeros for trainable ``params`` that received none."""
    return {
        name: total[name] if name in total else torch.zeros_like(x, dtype=objective.accumulation_dtype)
        for name, x in params.items()
        if objective.requires_grad(name)
    }


def append_usage_flags(
    loss: Tensor, reached: Params, objective: Objective, micro_losses: Sequence[Tensor] = ()
) -> Tensor:
    """Return ``[loss, *flags]``, so that one all-reduce both averages the loss and finds unused parameters.

    Each possibly unused parameter (``objective.tracked_params``) gets a 1 if it has a gradient in ``reached``, else 0.
    Without such parameters, ``loss`` is returned as is. With ``objective.counts_unlabeled``, a last entry counts the
    micro-batches without labels. ``micro_losses`` holds the loss of each micro-batch; -0.0 marks one without labels.
    """
    if not objective.tracked_params:
        return loss
    flags = [float(name in reached) for name in objective.tracked_params]
    if objective.counts_unlabeled:
        flags.append(sum(map(is_unlabeled, micro_losses)))
    return torch.cat([loss.reshape(1), loss.new_tensor(flags)])


def reject_unexpected_gradient(name: str, micro: MicroBatch, objective: Objective) -> None:
    """Check that parameter ``name`` may receive a gradient, after backward on the batch ``micro`` has produced one.

    Raises RunError if the parameter is in ``objective.unreached``, which lists those assumed at startup to be unused.
    """
    if name in objective.unreached:
        raise RunError(
            f"the loss reached parameter {name!r} in step {micro.draw.step}, although it was unused in the trial pass "
            "at startup; expected workload.unreached to list the patterns of the parameters that the loss never uses "
            "([] for none)"
        )


def make_autograd_leaves(objective: Objective, params: Params) -> Params:
    """Detach the parameters into autograd leaves, with ``requires_grad`` set only for trainable ones."""
    return {name: x.detach().requires_grad_(objective.requires_grad(name)) for name, x in params.items()}


def scale_for_accumulation(loss: Tensor, objective: Objective) -> Tensor:
    """Divide a micro-batch loss by the number of micro-batches per step, for gradient accumulation."""
    return loss / objective.count if objective.count > 1 else loss


def accumulate_gradient(total: Params, name: str, grad: Tensor, objective: Objective) -> None:
    """Add a micro-batch gradient to ``total[name]``, first casting it to ``objective.accumulation_dtype`` if set."""
    if objective.accumulation_dtype is not None:
        grad = grad.to(objective.accumulation_dtype)
    total[name] = total[name] + grad if name in total else grad


def upcast_loss(loss: Tensor) -> Tensor:
    """Detach a loss and upcast it to at least float32, since a bfloat16 mean has only three significant digits."""
    return loss.detach().to(torch.promote_types(loss.dtype, torch.float32))


def sum_losses(losses: Sequence[Tensor]) -> Tensor:
    """Sum losses from left to right."""
    return reduce(torch.add, losses)


def evaluate_batches(
    loss_fn: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any], indices: Iterable[int]
) -> Tensor:
    """Evaluate the validation batches at ``indices`` with ``loss_fn(params, buffers, batch) -> loss``.

    Returns one float64 loss per batch, zero at the other indices, so a sum over all workers gives every loss exactly.
    """
    template = next(iter(params.values()))
    losses = torch.zeros(len(batches), dtype=torch.float64, device=template.device)
    with torch.no_grad():
        for i in indices:
            losses[i] = loss_fn(params, buffers, batches[i])
    return losses
