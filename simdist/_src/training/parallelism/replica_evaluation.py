"""Validates a model replica, all-gathers its parameters, updates their EMA or SWA, and measures its memory use."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from simdist._src.base.settings import is_built_in
from simdist._src.training.aggregation.robust import RobustAggregator
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.pipeline.assembly import assemble_buffers, assemble_params
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.training.parallelism.replica_statistics import average_buffers, measure_replica_drift
from simdist._src.training.parallelism.streaming import UnitStream
from simdist._src.training.parallelism.validation import (
    average_reports,
    evaluate_by_layer,
    report_scores,
    score_batches,
    total_scores,
)
from simdist._src.training.parallelism.weight_averaging import (
    blend_averages,
    recompute_norm_statistics,
    simulate_averaging,
    to_averages,
)
from simdist._src.training.parallelism.worker_state import WorkerState
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import iter_tensors


class ReplicaEvaluation:
    """Base class of ``Replica`` with the methods that compute validation loss, gather parameters and update an EMA."""

    job: Job
    layout: Layout

    def __init__(self, job: Job) -> None:
        self.job = job
        self.layout = job.layout()
        #: How the schedule combines the replicas' gradients or changes.
        self.aggregation = job.compressions.replicas

    async def combine_buffers(self, worker: Worker, buffers: Values) -> Values:
        """Return the mean of the replicas' module buffers, or their median if gradients are aggregated robustly."""
        return await average_buffers(worker, buffers, robust=isinstance(self.aggregation, RobustAggregator))

    @uniform
    async def validate(self, worker: Worker, state: WorkerState) -> Tensor:
        """Return the validation loss, using the parameters' moving average if one is kept."""
        return await self.loss_of(worker, await self.parameters(worker, state), state.buffers)

    @uniform
    async def score_state(self, worker: Worker, state: WorkerState) -> Report:
        """Return ``val_loss`` and the other validation metrics, using the parameters' moving average if one is kept."""
        return await self.score(worker, await self.parameters(worker, state), state.buffers)

    async def loss_of(self, worker: Worker, params: Values, buffers: Values) -> Tensor:
        """Return the validation loss, at no simulated cost. All workers must pass the same unsharded ``params``."""
        loss: Tensor = (await self.score(worker, params, buffers))["val_loss"]
        return loss

    async def score(self, worker: Worker, params: Values, buffers: Values) -> Report:
        """Return ``val_loss`` and the other validation metrics. All workers must pass the same unsharded ``params``."""
        task = self.job.task
        world = worker.mesh.measuring().workers
        buffers = {name: await world.broadcast(x, 0) for name, x in buffers.items()}

        def evaluate(params: Values) -> Tensor:
            if task.metrics:
                return score_batches(worker.ops, task, params, buffers)
            if self.job.evaluates_shards and (layers := task.list_layers()):
                # Validation has no gradients, whose shards and largest unit leave this much room.
                room = sum(piece.size for piece in self.layout.moving) + max(unit.numel for unit in self.layout.units)
                return evaluate_by_layer(
                    worker.ops, task, layers, params, room * next(iter(params.values())).dtype.itemsize
                )
            ops = worker.ops.with_stacked_loss(self.job.stacked_loss)
            return ops.evaluate(task.judge, params, buffers, task.validation)

        if self.job.evaluates_shards:
            with UnitStream(self.job, self.layout, worker, params, evaluate) as stream:
                own = await stream.finish()
        else:
            params = {name: self.job.precision.computing(x) for name, x in params.items()}
            if self.job.stage is not None:
                return await self._evaluate_stages(worker, self.job.stage, params, buffers)
            buffers |= await recompute_norm_statistics(self.job, worker, params, buffers)
            own = evaluate(params)
        scores = await world.sum(own)
        return report_scores(task, total_scores(task, scores)) if task.metrics else {"val_loss": scores.mean(-1)}

    async def _evaluate_stages(self, worker: Worker, stage: StageTask, params: Values, buffers: Values) -> Report:
        """Return a pipeline's validation metrics. Each of N stages runs the whole model on every Nth batch."""
        task = stage.split.whole
        mesh = worker.mesh.measuring()
        if any(x.is_meta for x in params.values()):
            return {"val_loss": torch.empty((), device="meta")}
        params = await assemble_params(worker, stage, params)
        buffers = await assemble_buffers(worker, stage, buffers)
        buffers |= await recompute_norm_statistics(replace(self.job, task=task), worker, params, buffers)
        share = slice(stage.index, None, mesh.stages.size)
        if task.metrics:
            scores = await mesh.workers.sum(score_batches(worker.ops, task, params, buffers, share))
            return report_scores(task, await mesh.stages.sum(total_scores(task, scores)))
        batches = list(task.validation)[share]
        losses = await mesh.workers.sum(worker.ops.evaluate(task.judge, params, buffers, batches))
        total: Tensor = await mesh.stages.sum(losses.sum())
        return {"val_loss": total / len(task.validation)}

    @uniform
    async def losses(self, worker: Worker, mean: Values, state: WorkerState) -> Report:
        """Return validation metrics for replicas whose parameters differ. ``worker`` must span the full mesh.

        The setting ``evaluation.of`` selects the averaged model's loss, the average of the replicas' losses, or both.
        ``mean`` has the averaged model's full parameters on every rank. ``state`` is this replica's training state.
        """
        report: Report = {}
        if self.job.judges != "each":
            params = {piece.name: mean[piece.name] for unit in self.layout.units for piece in unit.pieces}
            report = await self.score(worker, params, await self.combine_buffers(worker, state.buffers))
            # Unless the replicas are equal, no worker holds the scored model, and reports charge its exchange.
            local = self.get_eval_shards(worker, state)
            # A frozen pipeline stage adds zero to the sums over stages.
            shards = self.layout.stack(local) or [next(iter(local.values())).new_zeros(1)]
            report["scored_drift"] = await measure_replica_drift(worker, shards)
        if self.job.judges != "mean":
            full = await self.whole(worker, self.get_eval_shards(worker, state))
            replicas = worker.mesh.measuring().replicas
            losses = []
            for replica in range(replicas.size):
                # Validation batches are split over all workers, so the replicas are evaluated one at a time.
                received = await together(*(replicas.broadcast(x, replica) for x in full.values()))
                buffers = {name: await replicas.broadcast(x, replica) for name, x in state.buffers.items()}
                losses.append(await self.score(worker, dict(zip(full, received, strict=True)), buffers))
            report |= average_reports(losses, "" if self.job.judges == "each" else "_each")
        return report

    def local(self, state: WorkerState, stacked: Sequence[Tensor]) -> Values:
        """Return this rank's shards of all parameters, by name. Frozen and unused parameters come from ``state``.

        ``stacked`` has the remaining shards, as one tensor per group of same-shape parameters.
        """
        return {**self.layout.unstack(stacked), **state.still}

    @uniform
    async def parameters(self, worker: Worker, state: WorkerState) -> Values:
        """All-gather and return the parameters for validation, by name: the EMA or SWA average if one is kept."""
        full = await self.whole(worker, self.get_eval_shards(worker, state))
        for name in [name for name in state.buffers if name in full]:
            full[name] = await worker.mesh.measuring().workers.broadcast(state.buffers[name], 0)
        return full

    def get_eval_shards(self, worker: Worker, state: WorkerState) -> Values:
        """Return this rank's parameter shards for validation, by name: the EMA or SWA average if one is kept."""
        averages = [average.to(x.dtype) for average, x in zip(state.averages, state.params, strict=False)]
        return self.local(state, averages or self.evaluated(worker, state))

    def evaluated(self, worker: Worker, state: WorkerState) -> list[Tensor]:
        """Return this rank's parameter shards as they would be after a schedule-free optimizer's ``eval()`` call.

        Most other optimizers leave the shards unchanged. Each tensor stacks one group of same-shape parameters.
        """
        return [
            a.rule.evaluated(a.stack, x, rule, a.worker(worker))
            for a, x, rule in zip(self.layout.assignments, state.params, state.rules, strict=True)
        ]

    @uniform
    async def whole(self, worker: Worker, local: Values) -> Values:
        """All-gather ``local``, this rank's shards by name, into the full parameters, at no simulated cost."""
        if self.job.evaluates_shards:  # validation and the engine gather them later, one part at a time
            return {name: local[name] for name in self.layout.pieces}
        measuring = worker.labelled("diagnostic", "params", "params")
        full: Values = {}
        for unit in self.layout.units:
            full |= await self.layout.gather(unit, local, measuring)
        return full

    def held(self, worker: Worker, state: WorkerState) -> dict[str, float]:
        """Return the bytes that a worker keeps between steps, by category, such as parameters and optimizer state.

        Zero matrices that pad batches of same-shape parameters, ``stack_padding``, count only if they are sent.
        """
        sizes = dict.fromkeys(("parameters", "optimizer_state", "stack_padding", "compression_memory"), 0.0)
        sizes["parameters"] = float(sum(worker.ops.own_bytes(x) for x in state.still.values()))
        averages: Sequence[Tensor | None] = state.averages or [None] * len(state.params)
        for a, x, rule, average in zip(self.layout.assignments, state.params, state.rules, averages, strict=True):
            # With its momentum at zero, a built-in update multiplies its buffer by zero, so a job needs none.
            authors = [kind for kind in type(a.rule).__mro__ if vars(kind).keys() & {"update", "describe_moments"}]
            is_unused = is_built_in(authors[0]) and not a.rule.describe_moments() and hasattr(rule, "momentum")
            needed = rule._replace(momentum=None) if is_unused else rule
            for kind, tensors in (("parameters", [x]), ("optimizer_state", iter_tensors([needed, average]))):
                for tensor in tensors:
                    size = worker.ops.own_bytes(tensor)
                    # Only tensors with one entry per stacked matrix contain padding.
                    padding = a.stack.padding * size if tensor.ndim and tensor.shape[0] == a.stack.count else 0.0
                    sizes[kind] += size - padding
                    sizes["stack_padding"] += padding if worker.mesh.workers.label.options.sends_padding else 0.0
        sizes["compression_memory"] = float(sum(worker.ops.own_bytes(x) for x in iter_tensors(state.memories)))
        if state.buffers:
            sizes["buffers"] = float(sum(worker.ops.own_bytes(x) for x in state.buffers.values()))
        return sizes

    async def advance_average(self, worker: Worker, state: WorkerState, step: int) -> WorkerState:
        """Add the parameters after ``step`` to the EMA or SWA weight average, if any, and simulate that work's time."""
        if self.job.swa is None:
            return state._replace(averages=await self.averaged(worker, state.averages, state.params))
        if self.job.updates_average(step):
            await simulate_averaging(worker, self.layout, state.averages, "swa")
        return self.update_average(worker, state, state.averages, step)

    def update_average(self, worker: Worker, state: WorkerState, previous: list[Tensor], step: int) -> WorkerState:
        """Blend ``state``'s parameters into ``previous``, their EMA or SWA so far; return ``state`` with the result.

        The call takes no simulated time, so local SGD can redo the EMA or SWA update after synchronizing the weights.
        """
        job = self.job
        if job.ema is not None:
            return state._replace(averages=blend_averages(previous, state.params, job.ema))
        if job.swa is None:
            return state
        count = job.swa.count_models(step)
        current = to_averages(self.evaluated(worker, state))
        if job.updates_average(step):
            return state._replace(averages=[a + (x - a) / count for a, x in zip(previous, current, strict=True)])
        return state._replace(averages=current if step <= job.swa.start else previous)

    async def averaged(self, worker: Worker, averages: Sequence[Tensor], params: Sequence[Tensor]) -> list[Tensor]:
        """Blend each shard in ``params`` into its EMA in ``averages``. Return the new EMAs, or [] if EMA is off."""
        if self.job.ema is None:
            return []
        await simulate_averaging(worker, self.layout, averages, "ema")
        return blend_averages(averages, params, self.job.ema)
