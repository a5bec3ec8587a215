"""The forward and backward passes of a training step, with their all-gathers and gradient reductions."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from simdist._src.base.settings import is_built_in
from simdist._src.training.parallelism.buffer_sync import broadcast_modified_params, synchronised
from simdist._src.training.parallelism.grad_reduction import CompressionStates, PendingReduction
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.label_weights import weigh_labels
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.local_step import SharpnessAware
from simdist._src.training.parallelism.pipeline.passes import PartialPasses, PipelineStep, StagePasses
from simdist._src.training.parallelism.replica_evaluation import ReplicaEvaluation
from simdist._src.training.parallelism.streaming import UnitStream
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.training.parallelism.whole_stacks import WholeStacks
from simdist._src.training.parallelism.worker_state import WorkerState
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.loss_scaler import LossScaler
from simdist._src.worker.program.objective import Objective
from simdist._src.worker.program.offers import begin_section, can_choose_units, differentiate, end_section
from simdist._src.worker.program.repeats import repeat_each
from simdist._src.worker.program.worker import Gradients
from simdist._src.worker.program.worker_ops import EagerGradients


class ReplicaPasses(ReplicaEvaluation):
    """Base class of ``Replica`` with the methods that turn a rank's parameter shards into reduced gradient shards."""

    #: Whether an earlier backward pass of the micro-batch has freed the secondary shards.
    _repeats_backward = False

    def __init__(self, job: Job, passes: PartialPasses | None = None) -> None:
        super().__init__(job)
        self.reduction = job.reduction(self.layout)
        self.constants = job.task.constants()
        #: Trainable parameters that forward also modifies in place, such as a clamped temperature.
        self.mutable_pieces = tuple(p for p in self.layout.moving if p.name in job.task.buffers())
        self._stage_passes = passes if job.stage is None else StagePasses(job, self.layout, job.stage)

    async def _run_passes(
        self, worker: Worker, state: WorkerState, step: int, data_shard: int | None, scaler: LossScaler | None = None
    ) -> tuple[WorkerState, Values, list[Any]]:
        """Run forward and backward; return the training state, reduced gradient shards and this rank's losses.

        ``data_shard`` is the dataset partition to read (None: the worker's own). There is one loss per gradient sync. A
        loss may be a placeholder, which ``worker.ops.realize`` turns into a tensor.
        """
        for transform in self.job.transforms:
            await transform.simulate(worker, self.layout)
        passes = _StepPasses(self, worker, state, step, data_shard, scaler)
        losses = await passes.run()
        if self.mutable_pieces:
            state = state._replace(params=self.layout.stack(passes.local))
        return state._replace(memories=passes.memories, buffers=passes.buffers), passes.reduced, losses

    async def _run_stage(
        self,
        worker: Worker,
        state: WorkerState,
        step: int,
        data_shard: int | None,
        pipeline: PipelineStep | None,
        scaler: LossScaler | None,
    ) -> tuple[WorkerState, Values, list[Any]]:
        """Run forward and backward for a pipeline stage, or with the custom ``passes`` given to the constructor.

        Returns the training state, the gradient shards averaged over data-parallel ranks, and a list with the loss.
        ``data_shard`` is the dataset partition to read (None: the worker's own).
        """
        assert self._stage_passes is not None
        for transform in self.job.transforms:
            await transform.simulate(worker, self.layout)
        local = self.local(state, state.params)
        buffers = await self._broadcast_buffers(worker, state.buffers)
        options = pipeline or PipelineStep()
        options.scaler = scaler
        gradients = await self._stage_passes.run(worker, local, buffers, step, data_shard, options)
        packed = self.packed(gradients, worker)
        gradients.release()
        reduced, memories = await self.backward(worker, local, packed, state.memories, step, computes=False)
        return (
            state._replace(memories=state.memories | memories, buffers=gradients.buffers()),
            reduced,
            [gradients.loss()],
        )

    async def _broadcast_buffers(self, worker: Worker, buffers: Values) -> Values:
        if not (buffers or self.constants):
            return buffers
        # DDP does not broadcast frozen parameters that a module updates itself, such as EMA weights.
        broadcast = {name: x for name, x in buffers.items() if name not in self.layout.frozen_names}
        return {**buffers, **await synchronised(broadcast, self.constants, worker)}

    async def kept(self, worker: Worker, local: Values, before: Values, after: Values) -> Values:
        """Broadcast from rank 0 the parameters that the forward pass modified in place, and return their new shards.

        ``local`` has this rank's shards. ``before`` and ``after`` have the full parameters before and after that pass.
        """
        return await broadcast_modified_params(worker, self.mutable_pieces, local, before, after)

    async def forward(
        self, worker: Worker, local: Values, scales: CostScales | None = None, resident: Values | None = None
    ) -> Values:
        """Record the all-gathers and compute cost of forward, and return the full parameters in the compute dtype.

        ``local`` has this rank's shards by name, and ``resident`` any full parameters still gathered from an earlier
        micro-batch. ``scales`` maps FSDP unit names to (forward, backward) ratios of actual to nominal FLOPs.
        """
        full = dict(resident or {})
        for segment in self.layout.passes.forward:
            for unit in segment.gathers if resident is None else ():
                sender = worker.labelled("param_gather", unit.name, "params")
                if unit.is_secondary:
                    await self.layout.regather(unit, local, sender)
                else:
                    full |= await self.layout.gather(unit, local, sender)
            await self.job.simulate_forward(worker, segment.scale(scales))
        for unit in self.layout.units:
            if any(piece.name not in full for piece in unit.pieces):
                # FSDP2 never gathers a unit that is not called, but the module still needs its values.
                full = await self.layout.gather(unit, local, worker.labelled("diagnostic", unit.name, "params")) | full
        return {name: self.job.precision.computing(x) for name, x in full.items()}

    def packed(self, gradients: Gradients, worker: Worker) -> dict[Any, Any]:
        """Flatten ``gradients`` into buckets for reduction; return ``{tuple of parameter layouts: flat gradients}``.

        A value may be a placeholder for a tensor that the simulator computes only when needed.
        """
        return self.reduction.pack(gradients, worker, self.job.precision.reduce)

    async def backward(
        self,
        worker: Worker,
        local: Values,
        packed: dict[Any, Any],
        memories: CompressionStates,
        step: int,
        computes: bool = True,
        scales: CostScales | None = None,
    ) -> tuple[Values, CompressionStates]:
        """Reduce already computed gradients, and simulate the all-gathers and compute time of FSDP's backward pass.

        Returns this rank's shards of the averaged gradients, and the gradient compressors' new states.

        Args:
            local: This rank's parameter shards, by name.
            packed: Maps each bucket, a tuple of parameter layouts, to its flat gradients. This dict is emptied.
            memories: The gradient compressors' current states.
            computes: If False, only reduce the gradients, without all-gathers or compute time.
            scales: Multipliers of each FSDP unit's (forward, backward) FLOPs, by unit name.
        """
        return await self._backward(worker, local, packed, memories, step, computes, scales)

    async def _backward(
        self,
        worker: Worker,
        local: Values,
        packed: dict[Any, Any],
        memories: CompressionStates,
        step: int,
        computes: bool,
        scales: CostScales | None,
        stream: UnitStream | None = None,
    ) -> tuple[Values, CompressionStates]:
        """Implement :meth:`backward`. With ``stream``, each value of ``packed`` is computed when it is due."""
        reduced: Values = {}
        new: CompressionStates = {}
        pending_reductions: dict[tuple[Piece, ...], PendingReduction] = {}
        for segment in (segment.scale(scales) for segment in self.layout.passes.backward):
            unit = segment.unit
            for needed in segment.gathers if computes else ():
                sender = worker.labelled("param_gather", needed.name, "params")
                source = replace(needed, is_secondary=False) if self._repeats_backward else needed
                await (stream.gather(source) if stream else self.layout.regather(source, local, sender))
            if segment.runs and computes:
                await self.job.simulate_backward(worker, segment)
            if stream and segment.frees:
                stream.free(unit)
            if not (segment.completes and packed):
                continue
            if stream:
                packed |= self.reduction.pack_unit(unit, await stream.take_gradients(unit), worker)
            await self.job.sum_partial_gradients(unit)
            on_wire = worker.labelled("grad_reduce", unit.name, "grads")
            pending = await together(
                *(self.reduction.over_shards(b, packed.pop(b), memories, on_wire, step) for b in unit.buffers)
            )
            pending_reductions |= zip(unit.buffers, pending, strict=True)
            if packed and self.layout.syncs_once:
                continue
            values, states = await self.reduction.over_replicas(pending_reductions, memories, on_wire, step)
            reduced |= values
            new |= states
            pending_reductions = {}
        assert not packed, "every gradient buffer must be reduced by the end of backward"
        if reduced:
            await self.layout.reduce_usage_map(worker)
        mixed_precision = self.job.precision.reduce is not None or self.job.precision.compute is not None
        return ({name: x.to(local[name].dtype) for name, x in reduced.items()} if mixed_precision else reduced), new


class _StepPasses:
    """Runs forward, backward and gradient reduction for all micro-batches of one training step on one rank.

    Afterward, ``reduced`` has the accumulated gradient shards and ``local`` the parameter shards, both by name.
    """

    def __init__(
        self,
        replica: ReplicaPasses,
        worker: Worker,
        state: WorkerState,
        step: int,
        data_shard: int | None,
        scaler: LossScaler | None,
    ) -> None:
        self.local = replica.local(state, state.params)
        self.reduced: Values = {}
        self.memories = state.memories
        self.buffers = state.buffers
        self._replica = replica
        self._worker = worker
        self._step = step
        self._data_shard = data_shard
        self._scaler = scaler
        self._resident: dict[str, Any] = {}
        # A subclass may treat each micro-batch differently.
        self._is_regular = is_built_in(replica) and replica.job.task.scale_costs is None
        self._mutable_params: Values = {}
        self._has_zero_gradients = False
        # A schedule may have changed the job. Transforms other than SAM may need unsharded parameters or gradients.
        job = replica.job
        is_plain = all(type(transform) is SharpnessAware for transform in job.transforms)
        self._may_stream = job.streams and is_plain and is_built_in(replica) and len(job.rounds[0]) == 1

    async def run(self) -> list[Any]:
        """Run forward and backward on all micro-batches, and return one loss term per gradient sync.

        The terms sum to this rank's mean loss. A term may not be computed yet; ``worker.ops.realize`` computes it.
        """
        job = self._replica.job
        self._weights = await weigh_labels(job, self._worker, self._step, self._data_shard)
        return await repeat_each(
            self._worker,
            job.rounds,
            self._run_round,
            is_regular=self._is_regular and job.sync_every,
            last_differs=job.defers_replica_sync,
            get_state=lambda: (self.memories, self.buffers),
        )

    async def _run_round(self, micros: Sequence[int]) -> Any:
        replica = self._replica
        self._reducer = replica
        if replica.job.defers_replica_sync:
            deferred = replica.reduction.deferred or micros[-1] + 1 < replica.job.accumulate
            self._reducer = copy(replica)
            self._reducer.reduction = replace(replica.reduction, deferred=deferred, accumulated=self.reduced)
            self.reduced = {}
        self.buffers = await replica._broadcast_buffers(self._worker, self.buffers)
        stacks = replica.job.whole_stacks if self._worker.ops.sends_whole_stacks and is_built_in(replica) else None
        if stacks and stacks.suits(next(iter(self.local.values()))) and await begin_section():
            await self._run_on_stacks(stacks, micros)
        else:
            await self._run_micro_batches(micros)
        if self.buffers or replica.mutable_pieces:
            after = self._gradients.buffers()
            self.buffers = {name: after[name] for name in self.buffers}
            self.local = self.local | await replica.kept(self._worker, self.local, self._mutable_params, after)
        return self._loss

    async def _run_on_stacks(self, stacks: WholeStacks, micros: Sequence[int]) -> None:
        """Compute the values of a round on whole stacks, and end the section with the record of its FSDP units."""
        replica = self._replica
        worker = self._worker
        mesh = worker.mesh
        key = micros, mesh.workers.label, *((axis.name, axis.size) for axis in (mesh.replicas, mesh.shards))
        if key not in stacks.records:
            # The record needs only shapes. The copy shares the parameters that stay gathered between rounds.
            recorder = copy(self)
            recorder._has_zero_gradients = True
            recorder.reduced = {}
            await recorder._run_micro_batches(micros)
            del recorder
            stacks.records[key] = await end_section(())
            await begin_section()
        full = await stacks.gather(self.local, worker)
        self._gradients = await differentiate(worker, self._make_objective(micros), full, self.buffers)
        self._gradients.expect_averages(replica.reduction.list_plain_averages(worker))
        self._loss = self._gradients.loss()
        self._accumulate(await stacks.reduce(self._gradients, self.local, worker))
        await end_section(stacks.records[key])

    async def _run_micro_batches(self, micros: Sequence[int]) -> None:
        run = partial(self._run_micro_batch, micros)
        await repeat_each(self._worker, micros, run, is_regular=self._is_regular, last_differs=True)

    def _accumulate(self, shards: Values) -> None:
        self.reduced = {name: self.reduced[name] + x if name in self.reduced else x for name, x in shards.items()}

    async def _run_micro_batch(self, micros: Sequence[int], micro: int) -> None:
        scales = self._replica.job.batch_costs.select(self._worker, self._step, micro, self._data_shard)
        is_streamed = self._may_stream and await can_choose_units()
        shards, memories = await (self._stream if is_streamed else self._gather_whole)(micros, micro, scales)
        self.memories = {**self.memories, **memories}
        self._accumulate(shards)

    async def _stream(self, micros: Sequence[int], micro: int, scales: CostScales) -> tuple[Values, CompressionStates]:
        replica = self._replica
        worker = self._worker
        layout = replica.layout

        def run(params: Values) -> Gradients:
            return worker.ops.gradients(stream.adapt(self._make_objective(micros)), params, self.buffers)

        stream = UnitStream(replica.job, layout, worker, self.local, run, is_training=True, scaler=self._scaler)
        with stream:
            for segment in layout.passes.forward:
                for unit in segment.gathers:
                    await stream.gather(unit)
                await replica.job.simulate_forward(worker, segment.scale(scales))
                if segment.frees:
                    stream.free(segment.unit)
            packed = dict.fromkeys(buffer for unit in layout.units for buffer in unit.buffers)
            reduced = await self._reducer._backward(
                worker, self.local, packed, self.memories, self._step, True, scales, stream
            )
            self._gradients = await stream.finish()
        self._loss = self._gradients.loss()
        return reduced

    async def _gather_whole(
        self, micros: Sequence[int], micro: int, scales: CostScales
    ) -> tuple[Values, CompressionStates]:
        replica = self._replica
        worker = self._worker
        full = await replica.forward(worker, self.local, scales, **self._resident)
        if replica.layout.keeps_params and not self._resident:
            modified = {piece.name for piece in replica.mutable_pieces}
            self._resident["resident"] = {name: x for name, x in full.items() if name not in modified}
        if micro == micros[0]:
            # Parameters do not change until the update, so the first gather serves all micro-batches.
            await self._differentiate(micros, full)
        del full
        reducer = self._reducer
        for _ in range(sum(transform.extra_backward_passes for transform in replica.job.transforms)):
            await reducer.backward(worker, self.local, {}, self.memories, self._step, scales=scales)
            if replica.layout.secondary_shards > 1:
                reducer = copy(reducer)
                reducer._repeats_backward = True
        packed = self._packed if micro == micros[-1] else {}
        return await reducer.backward(worker, self.local, packed, self.memories, self._step, scales=scales)

    def _make_objective(self, micros: Sequence[int]) -> Objective:
        objective = self._replica.job.objective(
            self._step, micros, self._data_shard, counts_unlabeled=True, scaler=self._scaler
        )
        return self._weights.apply(objective)

    async def _differentiate(self, micros: Sequence[int], full: Values) -> None:
        replica = self._replica
        if self._has_zero_gradients:
            zeros = {name: x.new_zeros(()).expand(1, 1, *x.shape[2:]) for name, x in full.items()}
            self._packed = replica.packed(EagerGradients(zeros, torch.zeros(()), {}), self._worker)
            return
        self._mutable_params = {piece.name: full[piece.name] for piece in replica.mutable_pieces}
        objective = self._make_objective(micros)
        self._gradients = await differentiate(self._worker, objective, full, {**self.buffers, **self._mutable_params})
        self._packed = replica.packed(self._gradients, self._worker)
        if is_built_in(replica):  # a subclass may use the gradients between the two reductions
            self._gradients.expect_averages(replica.reduction.list_plain_averages(self._worker))
        self._gradients.release()
        self._loss = self._gradients.loss()
