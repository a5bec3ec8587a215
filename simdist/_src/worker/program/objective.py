"""The training objective: a worker's loss function and micro-batches for one step, from which gradients are computed.

The objective also declares whether several simulated workers may be batched into one forward and backward pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.worker.program.loss_scaler import LossScaler

Params: TypeAlias = "dict[str, Tensor]"


#: The loss of a batch without labels. Negative zero adds nothing to a sum, and its sign, which survives scaling and
#: casts, distinguishes it from the loss of a perfect prediction.
UNLABELED_LOSS = -0.0


def is_unlabeled(loss: Tensor) -> bool:
    """Return whether a micro-batch's loss is -0.0, the value that marks a batch without labels."""
    return not loss.is_meta and (value := loss.item()) == 0 and math.copysign(1, value) < 0


class RngKey(NamedTuple):
    """The key that, together with the seed, determines all random numbers of a micro-batch.

    Attributes:
        slot: Global index of the micro-batch within the step. A worker's micro-batches have consecutive slots, so four
            workers with two micro-batches each see the same random numbers as eight workers with one.
        step: Training step, starting at 1.
    """

    slot: int
    step: int


class MicroBatch(NamedTuple):
    """The examples and the RNG key for one forward and backward pass of a worker.

    ``data`` is a pytree (tuples, lists, dicts) of tensors with the batch in dimension 0.
    """

    data: Any
    draw: RngKey


#: A forward pass: ``(params, buffers, micro_batch) -> (scalar loss, updated buffers)``.
ForwardFn: TypeAlias = Callable[[Params, Params, MicroBatch], "tuple[Tensor, Params]"]


class MicroBatchResult(NamedTuple):
    """The result of the forward and backward pass over one micro-batch.

    Attributes:
        loss: The differentiated loss, detached from the graph.
        gradients: Gradients by parameter name. Unused parameters, whose ``grad`` torch would leave None, are omitted.
        buffers: The buffers after the pass.
    """

    loss: Tensor
    gradients: Params
    buffers: Params

    def unscale(self, scaler: LossScaler | None) -> MicroBatchResult:
        """Return the result without the scale that ``scaler``, if any, has applied to the loss."""
        if scaler is None:
            return self
        gradients = {name: scaler.unscale(x) for name, x in self.gradients.items()}
        return MicroBatchResult(self.loss / scaler.scale, gradients, self.buffers)


#: Like :data:`ForwardFn`, but also runs backward. The last argument scales the loss to its share of the step's mean.
ForwardBackwardFn: TypeAlias = Callable[[Params, Params, MicroBatch, Callable[[Tensor], Tensor]], MicroBatchResult]

#: The losses ``[workers]`` of several workers, given their parameters and batches with a leading worker dimension.
StackedLossFn: TypeAlias = Callable[[Params, "tuple[Tensor, ...]"], Tensor]


@dataclass(frozen=True)
class Objective:
    """A specification of the loss to differentiate: the sum of a worker's micro-batch losses, divided by ``count``.

    Attributes:
        run: The forward pass. Must not modify its arguments.
        batches: Maps a worker index to its micro-batches, in order. All workers have the same number.
        count: Number of micro-batches per worker in the whole step. ``batches`` may return only some of them.
        trained: Names of the parameters that require gradients, or None for all.
        unreached: Trainable parameters that the loss must never depend on. They are treated as having no gradient.
        tracked_params: Parameters whose usage is tracked. If not empty, the loss becomes a vector: the loss itself,
            then a 1 or 0 per parameter for whether it received a gradient on this worker.
        joins: Whether the simulator may concatenate several workers' batches along dimension 0. The combined batch's
            loss must equal the mean of the individual losses for any parameters, and must use no random numbers.
        splits: Whether a batch, a tuple of tensors, may likewise be divided, with losses weighted by their examples.
        vectorises: Whether ``run`` is safe under ``torch.func.vmap`` and batches are equally shaped tuples of tensors.
        verify_joins: Whether to verify a user's ``joins`` claim against the individual workers' losses.
        accumulation_dtype: The dtype for gradient accumulation over micro-batches, or None for the parameter dtype.
        around: Returns the context manager that wraps a micro-batch's forward and backward pass.
        compiling: Returns a context in which the model may run compiled. It allows one ordinary backward pass.
        differentiate: A custom forward and backward pass, as used for user modules. None uses autograd on ``run``.
        stacked_loss: A faster equivalent of ``torch.func.vmap`` over ``run``, batched over workers, or None.
        counts_unlabeled: Whether the loss vector ends with the number of micro-batches that contain no target labels.
        scaler: Scales each backward pass and unscales its gradients, or is None without loss scaling.
    """

    run: ForwardFn
    batches: Callable[[int], Sequence[MicroBatch]]
    count: int = 1
    trained: frozenset[str] | None = None
    unreached: frozenset[str] = frozenset()
    tracked_params: tuple[str, ...] = ()
    joins: bool = False
    splits: bool = False
    vectorises: bool = False
    verify_joins: bool = False
    accumulation_dtype: torch.dtype | None = None
    around: Callable[[RngKey], AbstractContextManager[object]] = field(default=lambda draw: nullcontext())
    compiling: Callable[[], AbstractContextManager[object]] = nullcontext
    differentiate: ForwardBackwardFn | None = None
    stacked_loss: StackedLossFn | None = None
    counts_unlabeled: bool = False
    scaler: LossScaler | None = None

    def requires_grad(self, name: str) -> bool:
        """Return whether the parameter ``name`` requires a gradient."""
        return self.trained is None or name in self.trained

    def override(self, **fields: Any) -> Objective:
        """Return a copy with the given dataclass ``fields`` replaced.

        The copy runs each simulated worker separately, because batching workers may be invalid for the new loss. So may
        compiling, which is off unless ``fields`` keeps it.
        """
        fields.setdefault("compiling", nullcontext)
        return replace(self, joins=False, splits=False, vectorises=False, stacked_loss=None, **fields)


#: A validation function: ``(params, buffers, batch) -> scalar loss``.
ValidationFn: TypeAlias = Callable[[Params, Params, Any], Tensor]
