"""The loss and Hessian-vector products of a training step, for optimizers that set ``needs_closure``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from simdist.optimizers.stack import Stack
from simdist.parallelism.job import Job
from simdist.parallelism.layout import Layout, Values
from simdist.parallelism.local_step import GradientTransform
from simdist.program import Worker
from simdist.program.objective import MicroBatch, MicroBatchResult, Objective

if TYPE_CHECKING:
    from simdist.workloads.workload import Task


@dataclass(frozen=True, eq=False)
class _DirectionalDerivative(GradientTransform):
    """Replaces the loss by its derivative along ``vector``, whose gradient is the Hessian-vector product."""

    task: Task
    vector: Values

    extra_backward_passes: ClassVar[int] = 1

    def adapt(self, objective: Objective, step: int, micros: Sequence[int], data_shard: int | None) -> Objective:
        def derive(loss: Tensor, params: Values) -> Tensor:
            grads = self.task.differentiate_with_graph(loss, params)
            # The zero keeps the result differentiable if the loss is linear.
            return sum(((x * self.vector[name]).sum() for name, x in grads.items()), 0 * loss)

        def run(params: Values, buffers: Values, micro: MicroBatch) -> tuple[Tensor, Values]:
            with sdpa_kernel(SDPBackend.MATH):  # fused attention has no second derivative
                loss, buffers = objective.run(params, buffers, micro)
                return derive(loss, params), buffers

        def differentiate(
            params: Values, buffers: Values, micro: MicroBatch, part: Callable[[Tensor], Tensor]
        ) -> MicroBatchResult:
            assert objective.differentiate is not None
            with sdpa_kernel(SDPBackend.MATH):
                return objective.differentiate(params, buffers, micro, lambda loss: part(derive(loss, params)))

        return objective.override(run=run, differentiate=objective.differentiate and differentiate)


class StepClosure:
    """The :class:`simdist.optimizers.base.Closure` of one worker's step.

    Args:
        params: The worker's parameter stacks.
        losses: Its possibly deferred loss for each gradient reduction.
        rerun: Repeats the step's passes with a transform, and returns the mean gradient shards.
    """

    def __init__(
        self,
        job: Job,
        layout: Layout,
        worker: Worker,
        params: Sequence[Tensor],
        losses: Sequence[Any],
        rerun: Callable[[GradientTransform], Awaitable[Values]],
    ) -> None:
        self._job = job
        self._layout = layout
        self._worker = worker
        self._like = params[0]
        self._rerun = rerun
        total = torch.stack([worker.ops.realize(loss) for loss in losses]).sum(0)
        self._loss = total[..., :1] if job.told else total[..., None]

    async def average_loss(self) -> Tensor:
        mesh = self._worker.labelled("optimizer", "loss", "statistics").mesh
        own = self._loss.to(torch.promote_types(self._like.dtype, torch.float32))
        mean: Tensor = await mesh.replicas.mean(await mesh.shards.mean(own))
        return mean.squeeze(-1)

    async def multiply_hessian(
        self, make: Callable[[str, tuple[int, ...]], Tensor]
    ) -> dict[Stack, tuple[Tensor, Tensor]]:
        task = self._job.task
        layout = self._layout
        like = self._like
        vector = {
            param.name: make(param.name, param.shape).to(like) if param.moves else like.new_zeros(param.shape)
            for unit in task.units
            for param in unit.params
        }
        product = await self._rerun(_DirectionalDerivative(task, vector))
        local = layout.shard(vector, self._worker)
        return {a.stack: (a.joined(local), a.joined(product)) for a in layout.assignments}
