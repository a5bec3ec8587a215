"""The forward and backward passes on one side of the cut in split learning, and the messages across it."""

from __future__ import annotations

from collections import defaultdict, deque

import torch
from torch import Tensor

from simdist._src.extras.catalog.schedules.federated.split_learning_model import BODY, Side
from simdist._src.models.stages import StagePass, Tensors
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.label_weights import weigh_labels
from simdist._src.training.parallelism.loss_scaling import run_stage_backward
from simdist._src.training.parallelism.pass_order import SegmentPass, compute_backward, compute_forward
from simdist._src.training.parallelism.pipeline.links import Direction, StageLink, name_boundary
from simdist._src.training.parallelism.pipeline.passes import PipelineStep, StageGradients
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch, RngKey, is_unlabeled


class CutLink(StageLink):
    """The connection of the side ``side`` to the worker ``peer`` on the other side of the cut.

    Attributes:
        client: The index of the worker on the client's side, which selects the batches.
    """

    def __init__(self, side: Side, peer: int, client: int) -> None:
        self.client, self._peer, self._stages = client, peer, side.stages[0].split.stages
        self._is_server = side.stages[0].index == BODY

    def _find_boundary(self, direction: Direction, sends: bool) -> int:
        """Return 0 for the boundary before the body and 1 for the one after it."""
        from_server = sends == self._is_server
        return int(from_server == (direction == "activations"))

    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        boundary = self._find_boundary(direction, sends=True)
        sender = worker.labelled(direction, name_boundary(boundary, boundary + 1), direction)
        for x in tensors:
            await sender.send(self._peer, x, tag=direction, wait=False, queued=True)

    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        shapes = self._stages[self._find_boundary(direction, sends=False)].model.output_shapes
        return tuple([(await worker.receive(self._peer, tag=direction)).tensor for _ in shapes])


class BypassLink(StageLink):
    """Connects a client's head directly to its tail for one step, without the server."""

    def __init__(self) -> None:
        self._queues: defaultdict[Direction, deque[Tensors]] = defaultdict(deque)

    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        self._queues[direction].append(tensors)

    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        return self._queues[direction].popleft()


class SidePasses:
    """The passes of a client or of the server over one client's micro-batches of a step.

    A stage runs all its forward passes before its backward passes, as under GPipe, except that the last one alternates.
    Backward passes, and the gradients that they need, stop at the first stage that trains a parameter.

    Args:
        job: The job of one replica, whose task is ``side``.
    """

    def __init__(self, job: Job, side: Side) -> None:
        self._job, self._side, self._layout = job, side, job.layout()
        self._trained = dict.fromkeys(param.name for unit in side.units for param in unit.params if param.trained)

    async def run(
        self, worker: Worker, local: Values, buffers: Values, step: int, data_shard: int | None, options: PipelineStep
    ) -> StageGradients:
        """Return the side's gradients, and the loss if it holds the last stage. ``options`` gives the link."""
        job, link = self._job, options.link
        assert link is not None
        params = await self._gather(worker, local)
        like, count = next(iter(params.values())), job.accumulate
        client = link.client if isinstance(link, CutLink) else worker.index
        assert client is not None
        weights = await weigh_labels(job, worker, step, data_shard, client)
        slots = range(client * count, (client + 1) * count)
        batches = [None if like.is_meta else self._side.worker_batch(slot, count, step, data_shard) for slot in slots]
        micros = [MicroBatch(batch, RngKey(slot, step)) for slot, batch in zip(slots, batches, strict=True)]
        loss = like.new_zeros((), dtype=torch.promote_types(like.dtype, torch.float32))
        total: Values = {}
        unlabeled = 0
        waiting: list[tuple[StageTask, StagePass, MicroBatch]] = []

        async def run_backward(stage: StageTask, result: StagePass, micro: MicroBatch, output_grads: Tensors) -> None:
            await self._record(worker, local, stage, micro, backward=True)
            input_grads, grads = run_stage_backward(result, output_grads, options.scaler)
            for name, grad in grads.items():
                grad = grad.to(job.precision.reduce or grad.dtype).contiguous()
                total[name] = total[name] + grad if name in total else grad
            if stage.previous is not None and stage.previous.differentiated:
                await link.send(worker, "activation_grads", input_grads, micro)

        for stage in self._side.stages:
            for micro in micros:
                inputs = await link.receive(worker, "activations", micro) if stage.index else ()
                await self._record(worker, local if micro is not micros[0] else {}, stage, micro, backward=False)
                result = self._run_forward(stage, params, buffers, inputs, micro)
                buffers = buffers | result.buffers
                if stage.is_last:
                    weighted = weights.scale(result.outputs[0], micro)
                    loss = loss + (weighted.sum() / count).to(loss.dtype)
                    unlabeled += bool(job.tracked_params) and is_unlabeled(weighted)
                    await run_backward(stage, result, micro, (weights.scale(torch.ones_like(weighted), micro) / count,))
                else:
                    await link.send(worker, "activations", result.outputs, micro)
                    waiting += [(stage, result, micro)] if stage.differentiated else []
        for stage, result, micro in waiting:
            await run_backward(stage, result, micro, await link.receive(worker, "activation_grads", micro))
        if job.tracked_params:
            loss = torch.cat(
                [loss.reshape(1), loss.new_tensor([*(name in total for name in job.tracked_params), unlabeled])]
            )
        for name in self._trained.keys() - total.keys():
            total[name] = torch.zeros_like(params[name], dtype=job.precision.reduce)
        return StageGradients(total, loss, buffers)

    def _run_forward(
        self, stage: StageTask, params: Values, buffers: Values, inputs: Tensors, micro: MicroBatch
    ) -> StagePass:
        like = next(iter(params.values()))
        if like.is_meta:
            outputs = tuple(like.new_empty(shape) for shape in stage.model.output_shapes)
            return StagePass(outputs, {}, lambda output_grads: (inputs, {}))
        own: dict[str, Tensor] = {name: x for name, x in buffers.items() if name in stage.model.buffers}
        return stage.model.run(params, own, inputs, micro, self._trained)

    async def _gather(self, worker: Worker, local: Values) -> Values:
        """All-gather the side's parameters, and return them in the compute dtype."""
        full: Values = {}
        for unit in self._layout.units:
            full |= await self._layout.gather(unit, local, worker.labelled("param_gather", unit.name, "params"))
        return {name: self._job.precision.computing(x) for name, x in full.items()}

    async def _record(self, worker: Worker, local: Values, stage: StageTask, micro: MicroBatch, backward: bool) -> None:
        """Simulate the time of a stage's pass and, with ``reshard_after_forward``, of gathering ``local`` again."""
        job, passes = self._job, self._layout.passes
        segments: tuple[SegmentPass, ...] = passes.backward if backward else passes.forward
        scales = job.batch_costs.measure(micro)
        for segment in (segment.scale(scales) for segment in segments):
            if segment.stretch is None or self._side.owners[segment.stretch] != stage.index:
                continue
            for unit in segment.gathers if local and job.reshard_after_forward else ():
                await self._layout.regather(unit, local, worker.labelled("param_gather", unit.name, "params"))
            if backward:
                await compute_backward(
                    worker, segment, job.computes_in, job.activation_checkpointing, job.precision.float8
                )
            else:
                await compute_forward(worker, segment, job.computes_in, job.precision.float8)
