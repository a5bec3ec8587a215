"""Adversarial training: gradients at inputs that were moved to raise the loss."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from simdist._src.base.errors import InputError
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.local_step import GradientTransform
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, Objective


@dataclass(frozen=True, eq=False)
class InputPerturbation(GradientTransform):
    """A transform that trains on perturbed inputs. Add it with ``job.add_transform(..., first=True)``.

    Each iteration costs a forward and a backward pass in training mode, with the parameters kept gathered. Its changes
    to model buffers are discarded. The loss must be a mean over the batch.

    Attributes:
        ascend: Maps the clean inputs, the current ones and each example's loss gradient there to the next inputs.
        key: The position or key of the inputs in a batch, or None for its first entry.

    Raises:
        InputError: If that entry is not a floating-point tensor.
    """

    job: Job
    ascend: Callable[[Tensor, Tensor, Tensor], Tensor]
    iterations: int
    key: int | str | None = None

    def __post_init__(self) -> None:
        if not any(x.is_meta for x in self.job.task.initial().values()):  # a plan has no data
            self._select_inputs(self.job.task.batch(0, 1))

    def adapt(self, objective: Objective, step: int, micros: Sequence[int], data_shard: int | None) -> Objective:
        def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
            return lambda params, buffers, micro, *rest: function(
                params, buffers, self._perturb(params, buffers, micro), *rest
            )

        custom = objective.differentiate
        return objective.override(run=wrap(objective.run), differentiate=custom and wrap(custom))

    async def simulate(self, worker: Worker, layout: Layout) -> None:
        passes = self.iterations * self.job.accumulate
        await self.job.simulate_passes(worker, "perturbation", passes, passes)

    def _select_inputs(self, batch: Any) -> Tensor:
        listed = batch if isinstance(batch, list | tuple) else [batch]
        entries: dict[Any, Any] = dict(batch) if isinstance(batch, Mapping) else dict(enumerate(listed))
        floating = {key: x for key, x in entries.items() if isinstance(x, Tensor) and x.is_floating_point()}
        key = next(iter(entries)) if self.key is None else self.key
        if key not in floating:
            remedy = f"one of the entries {list(floating)} as inputs" if floating else "a workload such as digits"
            raise InputError(
                f"workload: got batches whose entry {key!r} is not a floating-point tensor, so it cannot be perturbed; "
                f"expected {remedy}"
            )
        return floating[key]

    def _perturb(self, params: Values, buffers: Values, micro: MicroBatch) -> MicroBatch:
        def substitute(inputs: Tensor) -> MicroBatch:
            # Only once: an autoencoder's target may be the same tensor.
            waiting = [inputs]
            return micro._replace(data=tree_map(lambda x: waiting.pop() if x is clean and waiting else x, micro.data))

        current = clean = self._select_inputs(micro.data)
        for _ in range(self.iterations):
            leaf = current.detach().requires_grad_()
            (grad,) = torch.autograd.grad(self.job.task.forward(params, buffers, substitute(leaf))[0], leaf)
            current = self.ascend(clean, current, len(clean) * grad)
        return substitute(current)
