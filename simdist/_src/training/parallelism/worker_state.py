"""The training state of one worker, and the gradients that update it."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor

from simdist._src.training.optimizers.base import Closure
from simdist._src.training.parallelism.grad_reduction import CompressionStates
from simdist._src.training.parallelism.layout import Values


class WorkerState(NamedTuple):
    """The training state that a worker keeps between steps.

    Attributes:
        params: Local shards of the updated parameters, with equally shaped ones stacked for the optimizers.
        still: Local shards of the frozen and unused parameters, by name.
        rules: Optimizer state for each stack.
        memories: Gradient compression state, such as error-feedback residuals, and any loss scale.
        buffers: Mutable model buffers, by name.
        averages: Moving or equally weighted averages of ``params`` for evaluation, or empty if they are disabled.
    """

    params: list[Tensor]
    still: Values
    rules: list[Any]
    memories: CompressionStates
    buffers: Values
    averages: list[Tensor]


class StepGradients(NamedTuple):
    """The reduced gradient shards by parameter name, and the worker's possibly deferred loss for each reduction.

    ``is_separable`` promises that no shard has been changed since its reduction, so that none depends on the others.
    """

    shards: Values
    losses: list[Any]
    closure: Closure | None = None
    is_separable: bool = False
