"""The outer optimizer shared by local-update methods such as DiLoCo and local SGD.

The *anchor* is the common parameters at the last synchronization. The outer optimizer updates it, using the replicas'
mean change since then as a pseudo-gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from simdist._src.models.workload import Unit
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.concurrent_updates import update_together
from simdist._src.training.optimizers.cost_accounting import apply_timed_update, prepare_updates
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism import Compressions, Layout, Reduction, Values
from simdist._src.training.parallelism.grad_reduction import CompressionStates
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.state_serialization import iter_tensors


class OuterLoopState(NamedTuple):
    """The per-worker state of a local-update method such as DiLoCo.

    Attributes:
        trained: The worker's state for inner training of its replica.
        anchor: Local shards of the parameters at the last synchronization, stacked for the outer optimizer.
        outer: State of the outer optimizer, per stack of equally shaped parameters.
        memories: Compression state for the pseudo-gradients, such as error-feedback residuals.
    """

    trained: WorkerState
    anchor: list[Tensor]
    outer: list[Any]
    memories: CompressionStates


def build_outer_layout(job: Job, units: Sequence[Unit] | None = None) -> Layout:
    """Return the parameter layout of the outer optimizer ``job.rule``, for ``units`` or else the whole model."""
    return Layout(units or job.task.units, job.rule, job.mesh, shard_dims=job.shard_dims, padded=job.pads_stacks)


def find_joint_rule(layout: Layout, mesh: MeshShape) -> Rule | None:
    """Return an optimizer of ``layout`` whose update itself may send messages between replicas, if there is one."""
    for a in layout.assignments:
        divides_work = a.rule.by_matrix and mesh.shards == 1
        if mesh.replicas > 1 and (divides_work or a.rule.syncs_replicas(a.stack.shape, a.stack.mesh)):
            return a.rule
    return None


class Outer:
    """An outer optimizer over independently training replicas. The schedule decides when it steps.

    Args:
        job: The job on the full mesh. Its ``rule`` is the outer optimizer, which runs at a constant learning rate.
        replica: The inner trainer, which communicates over shards only.
        units: The part of the model that this optimizer updates; by default all of it.
    """

    def __init__(self, job: Job, replica: Replica, units: Sequence[Unit] | None = None) -> None:
        self.replica = replica
        self._offloads = job.offloads
        self.layout = build_outer_layout(job, units)
        rates = {name: a.rule.lr for a in self.layout.assignments for name in a.parameters}
        self.reduction = Reduction(self.layout, Compressions(job.compressions.replicas), lambda name, step: rates[name])

    @uniform
    async def start(self, worker: Worker) -> OuterLoopState:
        """Return the worker's initial state."""
        return self.attach(worker, await self.replica.start(worker.within("shards")))

    def attach(self, worker: Worker, trained: WorkerState) -> OuterLoopState:
        """Return a fresh outer state whose anchor is the current parameters of ``trained``."""
        local = self.replica.local(trained, trained.params)
        anchor = self.layout.stack(local)
        outer = [
            a.rule.init(a.stack, x, a.worker(worker)) for a, x in zip(self.layout.assignments, anchor, strict=True)
        ]
        return OuterLoopState(trained, anchor, outer, self.reduction.init(worker, local))

    @uniform
    async def mean(self, worker: Worker, state: OuterLoopState, step: int) -> tuple[OuterLoopState, Values]:
        """Average the pseudo-gradient (parameter change since the last sync) over replicas; return state and mean."""
        change = self.change(state, self.replica.local(state.trained, state.trained.params))
        return await self.average_change(worker, state, change, step)

    async def average_change(
        self, worker: Worker, state: OuterLoopState, change: Values, step: int
    ) -> tuple[OuterLoopState, Values]:
        """Like :meth:`mean`, for a pseudo-gradient ``change`` that the caller has computed from the anchor."""
        await self._copy_offloaded(worker, state.anchor, state.memories)
        mean, memories = await self.reduction.average(change, state.memories, "outer_sync", worker, step)
        await self._copy_offloaded(worker, memories)
        return state._replace(memories=memories), mean

    async def update(
        self, worker: Worker, state: OuterLoopState, mean: Values, scale: float = 1.0, matrix_scale: float = 1.0
    ) -> OuterLoopState:
        """Step the outer optimizer with ``mean`` as the gradient and its learning rate times ``scale``.

        Args:
            matrix_scale: A further factor on the learning rate of a matrix optimizer, but not of its auxiliary one.
        """
        await self._copy_offloaded(worker, state.anchor, state.outer)
        assignments = self.layout.assignments
        grads = self.layout.stack(mean)
        states = await prepare_updates(assignments, state.anchor, grads, state.outer, worker)
        rates = [scale * a.rule.lr * (matrix_scale if a.rule.by_matrix else 1.0) for a in assignments]
        worker = self.layout.narrow_for_update(worker)

        def label(a: Assignment) -> Worker:
            return a.worker(self.layout.narrow_to_stack(worker, a)).labelled("optimizer", a.stack.title)

        updates = [
            apply_timed_update(a, x, grad, rule, lr, label(a))
            for a, x, grad, rule, lr in zip(assignments, state.anchor, grads, states, rates, strict=True)
        ]
        results = await update_together(assignments, updates, worker)
        await self._copy_offloaded(worker, results)
        return state._replace(anchor=[x for x, _ in results], outer=[rule for _, rule in results])

    async def _copy_offloaded(self, worker: Worker, *parts: Any) -> None:
        """Simulate the time of moving offloaded state to the device or back. It passes through in small pieces."""
        if self._offloads:
            size = sum(worker.ops.own_bytes(x) for x in iter_tensors(parts))
            await worker.labelled("optimizer", "outer").compute(0, "offload", memory_bytes=size, work="host_copy")

    @uniform
    async def apply(
        self, worker: Worker, state: OuterLoopState, mean: Values, scale: float = 1.0, matrix_scale: float = 1.0
    ) -> OuterLoopState:
        """Call :meth:`update`, and reset the replica's parameters to the new anchor."""
        state = await self.update(worker, state, mean, scale, matrix_scale)
        shards = {**self.replica.layout.unstack(state.trained.params), **self.layout.unstack(state.anchor)}
        return state._replace(trained=state.trained._replace(params=self.replica.layout.stack(shards)))

    def change(self, state: OuterLoopState, local: Values) -> Values:
        """Return each trained shard's pseudo-gradient: its value at the last sync minus its ``local`` value."""
        return {name: x - local[name] for name, x in self.layout.unstack(state.anchor).items()}

    @uniform
    async def parameters(self, worker: Worker, state: OuterLoopState) -> dict[str, Tensor]:
        """Return the replicas' mean parameters and buffers; after a sync, the former are bitwise their common value."""
        local = self.replica.get_eval_shards(worker, state.trained)
        replicas = worker.mesh.measuring().replicas
        mean_change = {name: await replicas.mean(x) for name, x in self.change(state, local).items()}
        anchor = self.layout.unstack(state.anchor)
        mean = {name: anchor[name] - x for name, x in mean_change.items()}
        full = await self.replica.whole(worker, {**local, **mean})
        return {**full, **await self.replica.combine_buffers(worker, state.trained.buffers)}

    def held(self, worker: Worker, state: OuterLoopState) -> dict[str, float]:
        """Return the bytes kept between steps, by category (see :meth:`.Program.held`)."""
        outer_bytes = sum(worker.ops.own_bytes(x) for x in iter_tensors((state.anchor, state.outer, state.memories)))
        return {**self.replica.held(worker, state.trained), "outer": float(outer_bytes)}
