"""The forward and backward passes of one pipeline stage, in the order of GPipe, 1F1B or PipeDream.

All three follow one rule: a stage runs forward passes while it has fewer than ``in_flight`` micro-batches that wait for
their backward pass, and otherwise the oldest backward pass. Stage s of P (from 0) with M micro-batches per step has a
limit of M under GPipe (Huang et al., arXiv 1811.06965) and of P - s under 1F1B (Narayanan et al., arXiv 2104.04473).
Both flush the pipeline before each update. PipeDream (Harlap et al., arXiv 1806.03377) does not, so its micro-batches
stay in flight across updates.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

from simdist._src.base.errors import RunError
from simdist._src.models.stages import StagePass, Tensors
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.label_weights import LabelWeights, weigh_labels
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.loss_scaling import run_stage_backward
from simdist._src.training.parallelism.pipeline import tied_weights
from simdist._src.training.parallelism.pipeline.links import PlainLink, StageLink
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.program import Worker
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.loss_scaler import LossScaler
from simdist._src.worker.program.objective import MicroBatch, RngKey, is_unlabeled
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.repeats import RepeatedLoop
from simdist._src.worker.program.worker_ops import EagerGradients, Gradients


@dataclass
class PipelineStep:
    """The options of one worker's step, and what it carries over to the next step. The step modifies this object.

    Attributes:
        link: How activations and their gradients are exchanged, or None for :class:`PlainLink`.
        flushes: Whether all micro-batches finish their backward pass before the update.
        stashes: Whether a backward pass uses the parameters of its forward pass. If not, it recomputes the forward pass
            with the current ones.
        waiting: The micro-batches in flight, oldest first, as plain data: their ``inputs``, the ``buffers`` and, if
            stashed, ``params`` that their forward pass saw, and the ``step`` in which it ran.
        borrowed: The latest tied parameters received from earlier stages.
        graphs: The forward passes of ``waiting`` that need not be recomputed, by the micro-batch's number in the run.
        delay: Set to the number of updates between the forward pass of the step's last micro-batch and this update.
        scaler: Set to the scaler of the step's backward passes, or None without loss scaling.
    """

    link: StageLink | None = None
    flushes: bool = True
    stashes: bool = True
    waiting: list[dict[str, Any]] = field(default_factory=list)
    borrowed: Values = field(default_factory=dict)
    graphs: dict[int, StagePass] = field(default_factory=dict)
    delay: int = 0
    scaler: LossScaler | None = None


#: A stage's unreduced gradients of one step. The loss is zero before the last stage, and is extended as
#: ``Objective.tracked_params`` describes.
StageGradients = EagerGradients


class PartialPasses(Protocol):
    """Passes in place of FSDP's, such as those of a part of a model that exchanges activations with the others."""

    async def run(
        self, worker: Worker, local: Values, buffers: Values, step: int, data_shard: int | None, options: PipelineStep
    ) -> Gradients:
        """Run the passes of ``step``, given this worker's shards ``local`` of the part's parameters."""


class StagePasses:
    """The passes of a stage over a step's micro-batches.

    As in torchtitan, a stage gathers its parameters once per step unless ``reshard_after_forward`` is true.
    """

    def __init__(self, job: Job, layout: Layout, stage: StageTask) -> None:
        self.job = job
        self.layout = layout
        self.stage = stage
        params = [param for unit in stage.units for param in unit.params]
        #: The parameters that get a gradient, in a fixed order.
        self._trained = dict.fromkeys(param.name for param in (*params, *stage.borrowed) if param.trained)
        self._unreached = {param.name for param in params if not param.reached}
        self._link = PlainLink(stage)

    async def run(
        self, worker: Worker, local: Values, buffers: Values, step: int, data_shard: int | None, options: PipelineStep
    ) -> StageGradients:
        """Run the backward passes of the micro-batches of ``step`` and the forward passes that precede them.

        Args:
            local: This worker's shards of the stage's parameters.
        """
        job = self.job
        stage = self.stage
        link = options.link or self._link
        waiting = options.waiting
        stage.split.release_initial()
        weights = await weigh_labels(job, worker, step, data_shard) if stage.is_last else LabelWeights()
        count = job.accumulate
        own = await self._gather(worker, local)
        like = next(iter(own.values()))
        horizon = count * (step if options.flushes else job.steps)
        total: Values = {}
        unlabeled = 0
        loss = like.new_zeros((), dtype=torch.promote_types(like.dtype, torch.float32))

        def load(number: int) -> MicroBatch:
            return self._load(worker, number, data_shard, like.is_meta)

        # After a warm-up of forward passes, each iteration has both passes, and in the cool-down only a backward pass.
        is_regular = options.flushes and type(link) is PlainLink and job.task.scale_costs is None
        warm_up, steady, cool_down = (RepeatedLoop(worker, is_regular) for _ in range(3))
        for number in range((step - 1) * count, step * count):
            remaining = horizon - stage.in_flight + 1 - number
            if await steady.skips(remaining):
                if number in options.graphs:
                    options.graphs[number + len(waiting)] = options.graphs.pop(number)
                continue
            if remaining <= 0 and waiting and await cool_down.skips(horizon - number):
                del waiting[0]
                options.graphs.pop(number, None)
                continue
            while (ahead := number + len(waiting)) < (limit := min(number + stage.in_flight, horizon)):
                if number == (step - 1) * count and await warm_up.skips(limit - ahead):
                    waiting.append(waiting[-1])
                    if ahead - 1 in options.graphs:
                        options.graphs[ahead] = options.graphs[ahead - 1]
                    continue
                if ahead % count == 0:
                    await tied_weights.lend_weights(worker, stage, local)
                    borrowed = await tied_weights.borrow_weights(worker, stage)
                    options.borrowed = {name: job.precision.computing(x) for name, x in borrowed.items()}
                micro = load(ahead)
                params = own | options.borrowed
                inputs = await link.receive(worker, "activations", micro) if stage.index else ()
                regathered = local if self._regathers and ahead > (step - 1) * count else {}
                await self._record_forward(worker, regathered, job.batch_costs.measure(micro))
                result = self._compute(params, buffers, inputs, micro, like)
                stashed = params if options.stashes else None
                waiting.append({"inputs": list(inputs), "buffers": buffers, "params": stashed, "step": step})
                if stage.differentiated and (options.stashes or ahead < step * count):
                    options.graphs[ahead] = result
                buffers = result.buffers
                if not stage.is_last:
                    await link.send(worker, "activations", result.outputs, micro)
                del result, inputs
            saved = waiting.pop(0)
            options.delay = step - saved["step"]
            if not stage.differentiated:
                continue
            micro = load(number)
            output_grads = () if stage.is_last else await link.receive(worker, "activation_grads", micro)
            await self._record_backward(worker, local if self._regathers else {}, job.batch_costs.measure(micro))
            params = saved["params"] or own | options.borrowed
            if number in options.graphs:
                result = options.graphs.pop(number)
            else:
                result = self._compute(params, saved["buffers"], tuple(saved["inputs"]), micro, like)
            if stage.is_last and not like.is_meta:
                weighted = weights.scale(result.outputs[0], micro)
                loss = loss + (weighted / count).to(loss.dtype)
                unlabeled += bool(job.tracked_params) and is_unlabeled(weighted)
                output_grads = (weights.scale(torch.ones_like(weighted), micro) / count,)
            input_grads = self._accumulate(total, *run_stage_backward(result, output_grads, options.scaler))
            del result, saved
            if stage.previous is not None and stage.previous.differentiated:
                await link.send(worker, "activation_grads", input_grads, micro)
        return await self._complete(worker, total, own | options.borrowed, loss, buffers, unlabeled)

    @property
    def _regathers(self) -> bool:
        return bool(self.job.reshard_after_forward) and self.layout.mesh.shards > 1

    def _load(self, worker: Worker, number: int, data_shard: int | None, planned: bool) -> MicroBatch:
        """Return a micro-batch by its number in the run; it is the one that an unsplit model would train on."""
        step, micro = divmod(number, self.job.accumulate)
        if planned:
            return MicroBatch(None, RngKey(micro, step + 1))
        assert worker.index is not None
        slot = worker.index * self.job.accumulate + micro
        return MicroBatch(
            self.stage.worker_batch(slot, self.job.accumulate, step + 1, data_shard), RngKey(slot, step + 1)
        )

    def _compute(self, params: Values, buffers: Values, inputs: Tensors, micro: MicroBatch, like: Tensor) -> StagePass:
        if like.is_meta:
            outputs = tuple(like.new_empty(shape) for shape in self.stage.model.output_shapes)
            return StagePass(outputs, buffers, lambda output_grads: (inputs, {}))
        return self.stage.model.run(params, buffers, inputs, micro, self._trained)

    def _accumulate(self, total: Values, input_grads: Tensors, gradients: Values) -> Tensors:
        dtype = self.job.precision.reduce
        for name, grad in gradients.items():
            if name in total:
                total[name].add_(grad)
            else:  # copied, because autograd may return one tensor for several parameters
                total[name] = grad.to(dtype or grad.dtype, memory_format=torch.contiguous_format, copy=True)
        return input_grads

    async def _complete(
        self, worker: Worker, total: Values, params: Values, loss: Tensor, buffers: Values, unlabeled: int
    ) -> StageGradients:
        """Fill in the gradients of unused parameters, and add those that later stages computed for tied ones."""
        used = set(total)
        if unexpected := sorted(used & self._unreached):
            raise RunError(
                f"the loss reached parameter {unexpected[0]!r}, which is marked as unused; expected "
                "workload.unreached to list only parameters that the loss never uses"
            )
        for name in self._trained:
            if name not in total:
                total[name] = torch.zeros_like(params[name], dtype=self.job.precision.reduce)
        await tied_weights.exchange_gradients(worker, self.stage, total)
        if self.job.tracked_params:
            # A later stage that did not use a tied parameter returns zeros.
            others = {param.name for param, _ in self.stage.lent} - used
            used |= {name for name in others if loss.is_meta or total[name].any()}
            loss = torch.cat(
                [loss.reshape(1), loss.new_tensor([*(name in used for name in self.job.tracked_params), unlabeled])]
            )
        return StageGradients(total, loss, buffers)

    @uniform
    async def _gather(self, worker: Worker, local: Values) -> Values:
        """All-gather the stage's parameters, and return them in the compute dtype."""
        called = {unit.name for segment in self.layout.passes.forward for unit in segment.gathers}
        full: Values = {}
        for unit in self.layout.units:
            purpose = "param_gather" if unit.name in called else "diagnostic"
            full |= await self.layout.gather(unit, local, worker.labelled(purpose, unit.name, "params"))
        return {name: self.job.precision.computing(x) for name, x in full.items()}

    @uniform
    async def _record_forward(self, worker: Worker, local: Values, scales: CostScales) -> None:
        """Simulate the time of a forward pass and, if ``local`` holds the shards, of gathering them again."""
        for segment in self.layout.passes.forward:
            for unit in segment.gathers if local else ():
                await self.layout.regather(unit, local, worker.labelled("param_gather", unit.name, "params"))
            await self.job.simulate_forward(worker, segment.scale(scales))

    @uniform
    async def _record_backward(self, worker: Worker, local: Values, scales: CostScales) -> None:
        """Like :meth:`_record_forward`, for a backward pass."""
        for segment in self.layout.passes.backward:
            for unit in segment.gathers if local else ():
                await self.layout.regather(unit, local, worker.labelled("param_gather", unit.name, "params"))
            if segment.runs:
                await self.job.simulate_backward(worker, segment.scale(scales))
