"""The training step of a model replica: forward, backward, gradient reduction and optimizer update.

On the full mesh this is synchronous training: DDP, FSDP or HSDP, depending on the mesh shape. When restricted to the
shard axis with :meth:`Worker.within <simdist._src.worker.program.worker.Worker.within>`, each replica trains
independently and the schedule decides when to synchronize them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from simdist._src.base.errors import InputError
from simdist._src.models.workload import Task
from simdist._src.training.optimizers.base import Closure
from simdist._src.training.optimizers.concurrent_updates import update_together
from simdist._src.training.optimizers.cost_accounting import apply_timed_update, prepare_updates, select_donation
from simdist._src.training.optimizers.param_groups import Assignment, restore_unused_params
from simdist._src.training.optimizers.stack import Stack
from simdist._src.training.parallelism.grad_clipping import clip_gradients
from simdist._src.training.parallelism.grad_reduction import Reduction
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.local_step import GradientHook as GradientHook
from simdist._src.training.parallelism.local_step import GradientRule, GradientTransform, apply_rules
from simdist._src.training.parallelism.loss_scaling import (
    STATE_KEY,
    init_loss_scale,
    is_skipped,
    make_scaler,
    update_loss_scale,
)
from simdist._src.training.parallelism.pipeline.passes import PartialPasses, PipelineStep
from simdist._src.training.parallelism.replica_passes import ReplicaPasses
from simdist._src.training.parallelism.weight_averaging import to_averages
from simdist._src.training.parallelism.worker_state import StepGradients
from simdist._src.training.parallelism.worker_state import WorkerState as WorkerState
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, MicroBatchResult, Objective
from simdist._src.worker.program.offers import can_choose_units, choose_unit, uniform
from simdist._src.worker.program.program import Donation, Report

#: Matches ``AsyncRuntime(all_tasks, max_concurrent_tasks=3)`` in microsoft/dion 0a059a4, dion/dion.py.
MAX_CONCURRENT_BATCHES = 3
#: If the fraction of micro-batches with labels is below this, it is rounding error and none has labels.
_MIN_SHARE = 1e-6
#: Optional training features that :meth:`Replica.train` supports (see ``Schedule.trains``).
TRAINING_FEATURES = frozenset(
    {
        "accumulate",
        "activation_checkpointing",
        "attack",
        "buffers",
        "clip_grad_norm",
        "ema",
        "gradient_rule",
        "gradient_sync",
        "matrix_batches",
        "precision",
        "privacy",
    }
)


class Replica(ReplicaPasses):
    """The FSDP training step: forward with all-gathers, backward with gradient reduction, and the optimizer update.

    Args:
        job: The training job. The workers passed to the methods must have axes of the sizes in ``job.mesh``.
        passes: Custom forward and backward passes that replace FSDP's. Ignored if the job is a pipeline stage.
    """

    def __init__(self, job: Job, passes: PartialPasses | None = None) -> None:
        super().__init__(job, passes)
        if job.stage is not None and not self.layout.moving and (job.gradient_rule or job.rule.couples_stacks):
            raise InputError(
                f"mesh.split_at: stage {job.stage.index} has no trained parameter, but the optimizer takes a norm over "
                "all stages; expected a split in which every stage trains one"
            )
        #: Full initial parameters. The workers of a process share this copy, and the first step frees it.
        self._initial: Values | None = None
        self.donation: Donation | None = None

    def with_transform(self, transform: GradientTransform) -> Replica:
        """Return a shallow copy of this replica with ``transform`` (e.g. DP-SGD) as its first gradient transform."""
        self._initial = None
        other = copy(self)
        other.job = self.job.add_transform(transform, first=True)
        return other

    @uniform
    async def start(self, worker: Worker) -> WorkerState:
        """Return a rank's initial state: parameter shards, model buffers, optimizer and compressor states, EMA/SWA."""
        local = await self._shard_initial(worker)
        params = self.layout.stack(local)
        mutable = [piece.name for piece in self.mutable_pieces]
        return WorkerState(
            params,
            {name: local[name].clone() for name in self.layout.frozen_names},
            self.init_optimizers(worker, params),
            self.reduction.init(worker, local) | init_loss_scale(self.job),
            {name: worker.ops.alike(x) for name, x in self.job.task.buffers().items() if name not in mutable},
            to_averages(params) if self.job.keeps_average else [],
        )

    async def _shard_initial(self, worker: Worker) -> Values:
        task = self.job.task
        if not (self.job.streams and await can_choose_units()):
            self._initial = self._initial or task.initial()
            return self.layout.shard(self._initial, worker)
        local: Values = {}
        for unit, layout in zip(task.units, self.layout.units, strict=True):
            self._initial = self._initial or {spec.name: task.read_initial(spec) for spec in unit.params}
            local |= self.layout.copy_shards(layout, self._initial, worker)
            await choose_unit(None)  # waits until the other workers of this process have taken their shards
            self._initial = None
            await choose_unit(None)
        return local

    def init_optimizers(self, worker: Worker, params: Sequence[Tensor]) -> list[Any]:
        """Return each parameter group's initial optimizer state, given one tensor of stacked shards per group."""
        return [a.rule.init(a.stack, x, a.worker(worker)) for a, x in zip(self.layout.assignments, params, strict=True)]

    @uniform
    async def train(
        self,
        worker: Worker,
        state: WorkerState,
        step: int,
        hook: GradientHook | None = None,
        data_shard: int | None = None,
        pipeline: PipelineStep | None = None,
        gradient: GradientRule | None = None,
        peers: Worker | None = None,
    ) -> tuple[WorkerState, Report]:
        """Run one training step, without validation, and report the mean training loss before the update.

        Args:
            hook: An async function that takes the clipped gradient shards and returns those that the optimizer gets.
            data_shard: Index of the dataset partition to train on, or None for the worker's own data.
            pipeline: Options for this step if the replica is a pipeline stage. Only the last stage reports a loss.
            gradient: An algorithm that runs extra passes, such as SAM. It overrides the algorithm in the run's config.
            peers: The worker with the replicas over which ``hook`` averages, which then skip an overflow together.
        """
        shared = {"peers": peers} if peers else {}  # the documented signature of 0.10.0 lacks it
        state, gradients = await self.compute_gradients(worker, state, step, data_shard, pipeline, gradient, **shared)
        gradients = gradients._replace(is_separable=gradient is None and self.job.gradient_rule is None)
        return await self.apply_gradients(worker, state, gradients, step, hook, pipeline)

    async def compute_gradients(
        self,
        worker: Worker,
        state: WorkerState,
        step: int,
        data_shard: int | None = None,
        pipeline: PipelineStep | None = None,
        gradient: GradientRule | None = None,
        peers: Worker | None = None,
    ) -> tuple[WorkerState, StepGradients]:
        """Run forward, backward and gradient reduction; return the new state, and the gradient shards with the losses.

        ``data_shard`` selects another dataset partition. ``pipeline`` has a pipeline stage's options. ``gradient`` is
        an algorithm that runs extra passes, such as SAM. It overrides the algorithm in the run's config. For ``peers``,
        see :meth:`train`. Under loss scaling, the state tells :meth:`apply_gradients` whether to skip the update.
        """
        self._initial = None  # frees a full copy of the parameters before the passes
        transforms = self.job.transforms
        before = state.buffers
        earlier = state.memories if self.job.precision.loss_scale else {}
        scaler = make_scaler(self.job, state)

        async def run(state: WorkerState) -> tuple[WorkerState, Values, list[Any]]:
            if self._stage_passes is None:
                state, grads, losses = await self._run_passes(worker, state, step, data_shard, scaler)
            else:
                state, grads, losses = await self._run_stage(worker, state, step, data_shard, pipeline, scaler)
            return state, {name: scaler.finish(x) for name, x in grads.items()} if scaler else grads, losses

        state, reduced, losses = await run(state)
        memories = state.memories

        async def evaluate(shards: Values) -> Values:
            nonlocal memories
            moved = state._replace(params=self.layout.stack(shards), memories=memories, buffers=before)
            moved, grads, _ = await run(moved)
            memories = moved.memories
            return grads

        async def rerun(transform: GradientTransform) -> Values:
            other = self.with_transform(transform)
            other.reduction = Reduction(self.layout)  # compressors and attacks must not alter Hessian products
            return (await other._run_passes(worker, state._replace(buffers=before), step, data_shard))[1]

        if (
            rules := [gradient]
            if gradient
            else [transform for transform in transforms if isinstance(transform, GradientRule)]
        ):
            for transform in transforms:
                transform.allow_further_passes()
            params = self.layout.unstack(state.params)
            reduced = await apply_rules(rules, worker, self.layout, evaluate, params, reduced)
        if scaler is not None:
            updater = _select_updater(worker, pipeline)
            scale = await update_loss_scale(self.job, updater, peers or worker, scaler, state, reduced)
            memories = {**(earlier if scale.skips else memories), STATE_KEY: scale}
        needed = any(a.rule.needs_closure for a in self.layout.assignments)
        closure = StepClosure(self.job, self.layout, worker, state.params, losses, rerun) if needed else None
        return state._replace(memories=memories), StepGradients(reduced, losses, closure)

    async def apply_gradients(
        self,
        worker: Worker,
        state: WorkerState,
        gradients: StepGradients,
        step: int,
        hook: GradientHook | None = None,
        pipeline: PipelineStep | None = None,
    ) -> tuple[WorkerState, Report]:
        """Clip the reduced gradients, step the optimizers and update any EMA or SWA; return the state and metrics.

        This empties ``gradients`` to free memory early. ``hook`` maps the clipped gradients to the gradients that the
        optimizer receives. ``pipeline`` specifies whether all pipeline stages step together.
        """
        job = self.job
        memories = state.memories
        reduced = dict(gradients.shards)
        gradients.shards.clear()
        self._initial = None
        updater = _select_updater(worker, pipeline)
        norm = None
        if job.clip_grad_norm is not None:
            own = job.clips_before_averaging
            reduced, norm = await clip_gradients(
                reduced, self.layout, job.clip_grad_norm, updater, own=own, frozen=state.still
            )
            await job.sum_scalar("grad_clip", "norms")
            if own:
                reduced, new_memories = await self.reduction.average(reduced, memories, "grad_reduce", worker, step)
                memories = {**memories, **new_memories}
        if hook is not None:
            reduced = dict(await hook(reduced))
        # Replicas that are not in lockstep cannot all-reduce the loss, so the run averages their reports instead.
        mesh = worker.mesh.measuring()
        loss_axis = mesh.workers if job.uniform or job.mesh.replicas > 1 else mesh.shards
        mean = [worker.ops.realize(await loss_axis.mean(loss)) for loss in gradients.losses]
        # A deferred loss keeps the gathered parameters alive, so drop it before the update, where memory peaks.
        gradients.losses.clear()
        loss, reached = summarize_losses(job, mean)
        if gradients.is_separable and hook is None:
            updater = self.layout.narrow_for_update(updater)
        if is_skipped(state):
            # All steps must issue the same operations, so the update runs, but not in place.
            discarding = copy(self)
            discarding.donation = None
            await discarding.update(updater, state, reduced, reached, step, gradients.closure)
            params, rules, memories, norm = state.params, state.rules, state.memories, None
        else:
            params, rules = await self.update(updater, state, reduced, reached, step, gradients.closure)
        state = await self.advance_average(worker, state._replace(params=params, rules=rules, memories=memories), step)
        if job.measures(step):
            compressors = {key: x for key, x in memories.items() if key != STATE_KEY}
            await self.reduction.audit(compressors, worker.measuring(True))
        report: Report = {"train_loss": loss, "val_loss": None, "lr": job.lr(job.rule, step)}
        if job.stage is not None and not job.stage.is_last:
            report["train_loss"] = None
        if norm is not None:
            report["grad_norm"] = norm
        if STATE_KEY in memories:
            report["loss_scale"] = memories[STATE_KEY].scale
        return state, report

    @uniform
    async def update(
        self,
        worker: Worker,
        state: WorkerState,
        reduced: Values,
        reached: Values,
        step: int,
        closure: Closure | None = None,
    ) -> tuple[list[Tensor], list[Any]]:
        """Step the optimizers; return the new parameter shards and optimizer states, one entry per parameter group.

        ``reduced`` has the mean gradient shards by name and is emptied. ``reached`` flags the parameters that got a
        gradient; an empty dict means all. ``closure`` gives optimizers the loss and Hessian-vector products.
        """
        job = self.job
        layout = self.layout
        stacked = layout._move_to_stacks(reduced)

        def make_worker(a: Assignment) -> Worker:
            # Diagnostics cover only matrices that are split across all shards.
            handle = a.worker(layout.narrow_to_stack(worker, a).measuring(job.measures(step) and not a.whole))
            return handle.labelled("optimizer", a.stack.title, method=job.rule.name)

        states = await prepare_updates(layout.assignments, state.params, stacked, state.rules, worker, closure)
        updates = [
            apply_timed_update(
                a, x, grad, rule, job.lr(a.rule, step), make_worker(a), select_donation(self.donation, a, grad, reached)
            )
            for a, x, grad, rule in zip(layout.assignments, state.params, stacked, states, strict=True)
        ]
        del stacked
        max_concurrent = MAX_CONCURRENT_BATCHES if layout.batched else None
        results = await update_together(layout.assignments, updates, worker, max_concurrent)
        if reached:
            before = zip(state.params, state.rules, strict=True)
            groups = zip(layout.assignments, before, results, strict=True)
            results = [restore_unused_params(a, reached, old, new) for a, old, new in groups]
        return [x for x, _ in results], [rule for _, rule in results]


def _select_updater(worker: Worker, pipeline: PipelineStep | None) -> Worker:
    """Return the worker with the pipeline stages that update at the same time, and so can share a norm or a flag."""
    return worker if pipeline is None or pipeline.flushes else worker.without_stages()


def summarize_losses(job: Job, means: Sequence[Tensor]) -> tuple[Tensor | None, Values]:
    """Return the step's loss and a dict that flags, by name, the parameters that got a gradient.

    ``means`` has one loss per gradient sync, averaged over ranks. If no parameter can go unused, the dict is empty.
    Otherwise, each entry of ``means`` is a vector: the loss, one flag per parameter and the number of micro-batches
    without labels. The returned loss is then None if no micro-batch has labels.
    """
    losses = [x[..., 0] for x in means] if job.tracked_params else list(means)
    loss = torch.stack(losses).sum(0) if len(losses) > 1 else losses[0]
    if not job.tracked_params:
        return loss, {}
    end = 1 + len(job.tracked_params)
    usage = torch.stack([x[..., 1:end] for x in means]).sum(0)
    reached = dict(zip(job.tracked_params, (usage > 0).unbind(-1), strict=True))
    # Plans and the messages saved in older checkpoints lack the count of unlabeled micro-batches.
    unlabeled = torch.cat([x[..., end:] for x in means], -1).sum(-1)
    if unlabeled.is_meta or not unlabeled.any():
        return loss, reached
    labeled = 1 - unlabeled / job.accumulate
    return (loss / labeled if labeled.min() > _MIN_SHARE else None), reached


@dataclass(frozen=True, eq=False)
class _DirectionalDerivative(GradientTransform):
    """Replaces the loss by ``dot(grad(loss), vector)``, so that backward computes the Hessian-vector product."""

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
    """Gives an optimizer the current step's loss, averaged over workers, and Hessian-vector products of that loss.

    ``params`` has this rank's shards, stacked over same-shape parameters. ``losses`` sum to this rank's loss. ``rerun``
    repeats forward and backward with a ``GradientTransform`` that changes the loss, and returns mean gradient shards.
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
        self._loss = total[..., :1] if job.tracked_params else total[..., None]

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
