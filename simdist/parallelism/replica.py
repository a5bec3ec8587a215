"""A replica of the model that trains: forward, backward, reduction and update, with no say in when replicas talk.

On its job's whole mesh it is synchronous training (DDP, FSDP, HSDP by the mesh's shape). On the shards alone, with
:meth:`Worker.within <simdist.program.worker.Worker.within>`, every replica trains by itself, and a schedule brings them
together when it wants to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.optimizers.cost_accounting import updated
from simdist.optimizers.param_groups import Assignment, sat_out
from simdist.parallelism.buffer_sync import synchronised
from simdist.parallelism.grad_clipping import clipped
from simdist.parallelism.grad_reduction import Crossing, Memories
from simdist.parallelism.job import Job
from simdist.parallelism.layout import Values
from simdist.parallelism.pass_order import compute_backward, compute_forward
from simdist.parallelism.unit_layout import Piece
from simdist.program import Worker, together
from simdist.program.program import Report
from simdist.program.state_serialization import tensors_of
from simdist.program.worker import Gradients

#: ``AsyncRuntime(all_tasks, max_concurrent_tasks=3)`` in microsoft/dion 0a059a4, dion/dion.py
BATCHES_UNDER_WAY = 3


class WorkerState(NamedTuple):
    """What a worker holds between steps.

    Attributes:
        params: its rows of every stack of parameters that move.
        still: its rows of the others, by name.
        rules: their rules' states.
        memories: of gradient compressions.
        buffers: of the model, by name, where training changes them.
        averages: of its rows of ``params`` over the steps, where the model is judged by them; else empty.
    """

    params: list[Tensor]
    still: Values
    rules: list[Any]
    memories: Memories
    buffers: Values
    averages: list[Tensor]


#: what :meth:`Replica.train` can do beyond a plain forward and backward pass (see ``Schedule.trains``)
TRAINS = frozenset(
    {
        "accumulate",
        "activation_checkpointing",
        "attack",
        "buffers",
        "clip_grad_norm",
        "ema",
        "gradient_sync",
        "matrix_batches",
        "precision",
    }
)


class Replica:
    """The FSDP step: gather unit by unit, forward, backward with re-gather and reduce, then the rules together.

    Args:
        job: its mesh is what this replica is spread over: workers handed in have axes of those sizes.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self.layout = job.layout()
        self.reduction = job.reduction(self.layout)
        self.constants = job.task.constants()
        #: parameters that are trained and that forward passes change as well, such as a bounded temperature
        self.bounded = tuple(p for p in self.layout.moving if p.name in job.task.buffers())

    async def start(self, worker: Worker) -> WorkerState:
        """Return what a worker holds before the first step."""
        local = self.layout.shard(self.job.task.initial(), worker)
        params = self.layout.stack(local)
        rules = [
            a.rule.init(a.stack, x, a.worker(worker)) for a, x in zip(self.layout.assignments, params, strict=True)
        ]
        moving = [piece.name for piece in self.bounded]
        return WorkerState(
            params,
            {name: local[name] for name in self.layout.still},
            rules,
            self.reduction.init(worker, local),
            {name: worker.ops.alike(x) for name, x in self.job.task.buffers().items() if name not in moving},
            list(params) if self.job.ema is not None else [],
        )

    async def train(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        """Take one step; report the loss of all workers' batches before it, and nothing of validation."""
        job = self.job
        local = self.local(state, state.params)
        reduced: Values = {}
        losses = []
        memories, buffers = state.memories, state.buffers
        for micros in job.rounds:
            if buffers or self.constants:
                # averages of weights that a module keeps as frozen parameters are no buffers to DDP: they stay apart
                sent = {name: x for name, x in buffers.items() if name not in self.layout.still}
                buffers = {**buffers, **await synchronised(sent, self.constants, worker)}
            gradients: Gradients | None = None
            for micro in micros:
                full = await self.forward(worker, local)
                if gradients is None:
                    # parameters stay what they are until the update, so that the first gather's bits are all gathers'
                    given = {piece.name: full[piece.name] for piece in self.bounded}
                    gradients = worker.ops.gradients(job.objective(step, micros), full, {**buffers, **given})
                    packed = self.packed(gradients, worker)
                    losses.append(gradients.loss())
                del full
                last = micro == micros[-1]
                found, kept = await self.backward(worker, local, packed if last else {}, memories, step)
                memories = {**memories, **kept}
                reduced = {name: reduced[name] + x if name in reduced else x for name, x in found.items()}
            assert gradients is not None
            if buffers or self.bounded:
                after = gradients.buffers()
                buffers = {name: after[name] for name in buffers}
                local = {**local, **await self.kept(worker, local, given, after)}
        if self.bounded:
            state = state._replace(params=self.layout.stack(local))
        norm = None
        if job.clip_grad_norm is not None:
            clipping = worker.labelled("grad_clip", "norms", "statistics")
            numbers = sum(p.size for p in self.layout.moving)
            # read for the norm, read and written to be scaled
            moved = 3 * sum(worker.ops.own_bytes(x) for x in reduced.values())
            await clipping.compute(3.0 * numbers, "norm", memory_bytes=moved, work="elementwise", kernels=2)
            reduced, norm = await clipped(reduced, self.layout.moving, job.clip_grad_norm, clipping)
        # a replica at its own pace cannot ask the others; the run's record takes the mean of what all report
        mesh = worker.mesh.measuring()
        among = mesh.workers if job.uniform or job.mesh.replicas > 1 else mesh.shards
        mean = [worker.ops.realize(await among.mean(loss)) for loss in losses]
        reached: Values = {}
        if job.told:
            reached = dict(zip(job.told, (torch.stack(mean).sum(0)[..., 1:] > 0).unbind(-1), strict=True))
            mean = [loss[..., 0] for loss in mean]
        params, rules = await self.update(worker, state, reduced, reached, step)
        averages = await self.averaged(worker, state.averages, params)
        state = WorkerState(params, state.still, rules, memories, buffers, averages)
        if job.measures(step):
            await self.reduction.audit(memories, worker.measuring(True))
        report: Report = {
            "train_loss": torch.stack(mean).sum(0) if len(mean) > 1 else mean[0],
            "val_loss": None,
            "lr": job.lr(job.rule, step),
        }
        if norm is not None:
            report["grad_norm"] = norm
        return state, report

    async def kept(self, worker: Worker, local: Values, before: Values, after: Values) -> Values:
        """Return this worker's rows of what passes have changed of trained parameters, alike on all workers."""
        found = {}
        for piece in self.bounded:
            now = await worker.mesh.measuring().workers.broadcast(after[piece.name], 0)
            rows = [
                piece.local(worker.mesh.shards.share(piece.chunks(x, self.layout.mesh.shards), -2).squeeze(-2))
                for x in (before[piece.name], now)
            ]
            # where nothing was changed, the numbers as they are held, not as passes work with them
            found[piece.name] = torch.where(rows[0] == rows[1], local[piece.name], rows[1].to(local[piece.name].dtype))
        return found

    # -- passes -------------------------------------------------------------------------------------------------------

    async def forward(self, worker: Worker, local: Values) -> Values:
        """Gather unit by unit and compute; return the full parameters as the passes work with them."""
        full: Values = {}
        for one in self.layout.passes.forward:
            for unit in one.gathers:
                full |= await self.layout.gather(unit, local, worker.labelled("param_gather", unit.name, "params"))
            await compute_forward(worker, one, self.job.computes_in)
        for unit in self.layout.units:
            if unit.pieces[0].name not in full:
                # nothing calls it, so that FSDP2 leaves it sharded; the module has values for it all the same
                full |= await self.layout.gather(unit, local, worker.labelled("diagnostic", unit.name, "params"))
        return {name: self.job.precision.computing(x) for name, x in full.items()}

    def packed(self, gradients: Gradients, worker: Worker) -> dict[Any, Any]:
        """Return every buffer of gradients as it will be reduced, perhaps not computed yet."""
        found = {}
        for unit in self.layout.units:
            on_wire = worker.labelled("grad_reduce", unit.name, "grads")
            for buffer in unit.buffers:
                use = self.reduction.use_of(buffer, on_wire)
                found[buffer] = gradients.packed(
                    partial(self.layout.pack, buffer, dtype=self.job.precision.reduce), use
                )
        return found

    async def backward(
        self, worker: Worker, local: Values, packed: dict[Any, Any], memories: Memories, step: int
    ) -> tuple[Values, Memories]:
        """Compute unit by unit, gathering again; reduce what is packed as soon as a unit's gradients are complete."""
        reduced: Values = {}
        new: Memories = {}
        crossings: dict[tuple[Piece, ...], Crossing] = {}
        for one in self.layout.passes.backward:
            unit = one.unit
            for needed in one.gathers:
                # the same bits as in forward, which the gradients already used; here it costs its bytes
                await self.layout.gather(needed, local, worker.labelled("param_gather", needed.name, "params"))
            if one.runs:
                await compute_backward(worker, one, self.job.computes_in, self.job.activation_checkpointing)
            if not (one.completes and packed):
                continue
            on_wire = worker.labelled("grad_reduce", unit.name, "grads")
            found = await together(
                *(self.reduction.over_shards(b, packed.pop(b), memories, on_wire, step) for b in unit.buffers)
            )
            crossings |= zip(unit.buffers, found, strict=True)
            if packed and self.layout.syncs_once:
                continue
            values, kept = await self.reduction.over_replicas(crossings, memories, on_wire, step)
            reduced |= values
            new |= kept
            crossings = {}
        assert not packed, "every unit's gradients are complete at the end"
        if reduced and self.layout.missed and self.layout.mesh.shards == 1:
            telling = worker.labelled("grad_reduce", "unused parameters", "packed", "int32")
            told = torch.zeros(sum(p.trained for unit in self.layout.units for p in unit.pieces), dtype=torch.int32)
            await telling.mesh.replicas.sum(worker.ops.alike(told))
        wide = self.job.precision.reduce is not None or self.job.precision.compute is not None
        return ({name: x.to(local[name].dtype) for name, x in reduced.items()} if wide else reduced), new

    # -- updates ------------------------------------------------------------------------------------------------------

    async def update(
        self, worker: Worker, state: WorkerState, reduced: Values, reached: Values, step: int
    ) -> tuple[list[Tensor], list[Any]]:
        """Return the parameters and states after the rules' updates, all of them in flight together."""
        job = self.job
        stacked = self.layout.stack(reduced)
        # with replicas that differ, a cohort holds one of these for each of them
        reduced.clear()

        def named(a: Assignment) -> Worker:
            # diagnostics are of matrices that all shards hold a part of
            handle = a.worker(worker.measuring(job.measures(step) and not a.whole))
            return handle.labelled("optimizer", a.stack.title, method=job.rule.name)

        updates = [
            updated(a, x, grad, rule, job.lr(a.rule, step), named(a))
            for a, x, grad, rule in zip(self.layout.assignments, state.params, stacked, state.rules, strict=True)
        ]
        del stacked
        results = await together(*updates, at_once=BATCHES_UNDER_WAY if self.layout.batched else None)
        if reached:
            before = zip(state.params, state.rules, strict=True)
            every = zip(self.layout.assignments, before, results, strict=True)
            results = [sat_out(a, reached, old, new) for a, old, new in every]
        return [x for x, _ in results], [rule for _, rule in results]

    async def averaged(self, worker: Worker, averages: Sequence[Tensor], params: Sequence[Tensor]) -> list[Tensor]:
        """Return ``decay average + (1 - decay) parameter`` of each stack: this worker's rows, nothing travels."""
        decay = self.job.ema
        if decay is None:
            return []
        real = [1 - a.stack.padding for a in self.layout.assignments]
        numbers = sum(share * a.stack.local_numel for share, a in zip(real, self.layout.assignments, strict=True))
        moved = sum(share * worker.ops.own_bytes(x) for share, x in zip(real, averages, strict=True))
        averaging = worker.labelled("averages")
        await averaging.compute(3.0 * numbers, "ema", memory_bytes=3 * moved, work="elementwise", kernels=1)
        return [decay * average + (1 - decay) * x for average, x in zip(averages, params, strict=True)]

    # -- judging ------------------------------------------------------------------------------------------------------

    async def validate(self, worker: Worker, state: WorkerState) -> Tensor:
        """Return the validation loss of what the replica holds."""
        return await self.loss_of(worker, await self.parameters(worker, state), state.buffers)

    async def loss_of(self, worker: Worker, params: Values, buffers: Values) -> Tensor:
        """Return the validation loss of parameters that all workers hold alike; measuring it costs nothing."""
        task, everybody = self.job.task, worker.mesh.measuring().workers
        params = {name: self.job.precision.computing(x) for name, x in params.items()}
        buffers = {name: await everybody.broadcast(x, 0) for name, x in buffers.items()}
        losses: Tensor = await everybody.sum(worker.ops.evaluate(task.judge, params, buffers, task.validation))
        return losses.mean(-1)

    async def losses(self, worker: Worker, mean: Values, state: WorkerState) -> Report:
        """Return the validation losses of replicas that may differ, as the job asks for them.

        Args:
            worker: with both axes of the mesh.
            mean: the mean of the replicas' parameters, which all workers hold alike.
            state: this replica's.
        """
        found = {} if self.job.judges == "each" else {"val_loss": await self.loss_of(worker, mean, {})}
        if self.job.judges != "mean":
            own, replicas, losses = (
                await self.whole(worker, self.judged(worker, state)),
                worker.mesh.measuring().replicas,
                [],
            )
            for replica in range(replicas.size):
                # everybody judges one after the other, as the batches are dealt out to all
                theirs = await together(*(replicas.broadcast(x, replica) for x in own.values()))
                losses.append(await self.loss_of(worker, dict(zip(own, theirs, strict=True)), {}))
            found["val_loss" if self.job.judges == "each" else "val_loss_each"] = torch.stack(losses).mean(0)
        return found

    def local(self, state: WorkerState, stacked: Sequence[Tensor]) -> Values:
        """Return this worker's rows of all parameters."""
        return {**self.layout.unstack(stacked), **state.still}

    def held(self, worker: Worker, state: WorkerState) -> dict[str, float]:
        """See :meth:`simdist.program.program.Program.held`.

        What stacks hold for their dummies is apart, as they are our choice.
        """
        found = dict.fromkeys(("parameters", "optimizer_state", "stack_padding", "compression_memory"), 0.0)
        found["parameters"] = float(sum(worker.ops.own_bytes(x) for x in state.still.values()))
        averages: Sequence[Tensor | None] = state.averages or [None] * len(state.params)
        for a, x, rule, average in zip(self.layout.assignments, state.params, state.rules, averages, strict=True):
            for kind, tensors in (("parameters", [x]), ("optimizer_state", tensors_of([rule, average]))):
                for tensor in tensors:
                    size = worker.ops.own_bytes(tensor)
                    # what has an entry for each matrix of the stack
                    padding = a.stack.padding * size if tensor.ndim and tensor.shape[0] == a.stack.count else 0.0
                    found[kind] += size - padding
                    found["stack_padding"] += padding
        found["compression_memory"] = float(sum(worker.ops.own_bytes(x) for x in tensors_of(state.memories)))
        if state.buffers:
            found["buffers"] = float(sum(worker.ops.own_bytes(x) for x in state.buffers.values()))
        return found

    async def parameters(self, worker: Worker, state: WorkerState) -> Values:
        """Return the full parameters, as the rules hand them out for evaluation, or their averages."""
        full = await self.whole(worker, self.judged(worker, state))
        for name in [name for name in state.buffers if name in full]:
            full[name] = await worker.mesh.measuring().workers.broadcast(state.buffers[name], 0)
        return full

    def judged(self, worker: Worker, state: WorkerState) -> Values:
        """Return this worker's rows of :meth:`parameters`."""
        stacked = state.averages or [
            a.rule.evaluated(a.stack, x, rule, a.worker(worker))
            for a, x, rule in zip(self.layout.assignments, state.params, state.rules, strict=True)
        ]
        return self.local(state, stacked)

    async def whole(self, worker: Worker, local: Values) -> Values:
        """Gather full values of all parameters from their rows, by measurements only."""
        measuring = worker.labelled("diagnostic", "params", "params")
        full: Values = {}
        for unit in self.layout.units:
            full |= await self.layout.gather(unit, local, measuring)
        return full
