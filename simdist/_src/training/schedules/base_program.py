"""The base class of the per-rank training loops, with their shared validation, EMA and final gathering of the model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from torch import Tensor

from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.parallelism.replica_statistics import measure_replica_drift
from simdist._src.worker.program import Worker
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.program import Donation, Program, Report


class ReplicaProgram(Program):
    """Base class for a rank's training loop, which trains a replica, synchronizes it with the others and validates.

    ``job`` holds the run's model, mesh and optimizer settings. Forward, backward and the optimizer use ``replica_job``
    instead, if given. For example, local SGD passes a ``replica_job`` with a single replica. Either ``state`` or its
    named-tuple field ``state.trained`` must be a :class:`WorkerState` (parameter shards, optimizer states and buffers).
    """

    #: Whether each replica trains its own parameters, whose mean is the model.
    differs: ClassVar[bool] = False
    #: Whether frozen parameters are averaged over replicas too, which can change them by rounding.
    averages_frozen: ClassVar[bool] = False
    #: Whether :meth:`finish_step` measures ``replica_drift``.
    ends_with_drift: ClassVar[bool] = False

    def __init__(self, job: Job, replica_job: Job | None = None) -> None:
        self.job = job
        self.replica = Replica(replica_job or job)

    def get_trained(self, state: Any) -> WorkerState:
        """Return the parameter shards, optimizer states and buffers from this rank's training ``state``."""
        trained: WorkerState = state if isinstance(state, WorkerState) else state.trained
        return trained

    def list_model_replicas(self, step: int) -> Sequence[int] | None:
        """Return the data-parallel ranks whose mean weights are validated and saved after ``step``; None for all."""
        return None

    def ends_with_update(self, step: int) -> bool:
        """Return whether the optimizer may update in place, because the rest of ``step`` needs no old weights."""
        return False

    def accept_donation(self, donation: Donation | None, step: int) -> None:
        # A subclass may keep the old state, so an inherited ends_with_update does not count. Validation may run user
        # code, and if that fails, the old state must be intact so that it can be saved.
        if "ends_with_update" in vars(type(self)):
            # Such code is streamed only in Ray actors, whose state is not saved after a failure.
            may_fail = self.job.evaluates(step) and not (self.job.task.validates_safely or self.job.streams)
            keeps = self.job.keeps_average or may_fail
            self.replica.donation = donation if self.ends_with_update(step) and not keeps else None

    async def start(self, worker: Worker) -> Any:
        return await self.replica.start(worker.within("shards") if self.differs else worker)

    async def train(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        """Run forward, backward and the optimizer on this rank; return (its new training state, the step's metrics)."""
        trainer = worker.within("shards") if self.differs else worker
        trained, report = await self.replica.train(trainer, self.get_trained(state), step)
        return _replace_trained(state, trained), report

    async def synchronize(self, worker: Worker, state: Any, step: int) -> Any:
        """Synchronize replicas after the optimizer step; return the new state, or ``state`` if no parameter changed."""
        return state

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        trained, report = await self.train(worker, state, step)
        synced = await self.synchronize(worker, trained, step)
        return await self.finish_step(worker, synced, step, report, None if synced is trained else state)

    async def finish_step(
        self, worker: Worker, state: Any, step: int, report: Report, before: Any = None
    ) -> tuple[Any, Report]:
        """End a training step and return ``(state, report)``. If validation is due, add its metrics to ``report``.

        If the parameters changed after the optimizer ran, such as by averaging replicas, set ``before`` to the state at
        the start of the training step. The EMA or SWA average is then recomputed with the changed parameters.
        """
        if before is not None:
            trained = self.get_trained(state)
            previous = self.get_trained(before).averages
            state = _replace_trained(state, self.replica.update_average(worker, trained, previous, step))
        if self.job.evaluates(step) and (group := self._select_group(worker, step)) is not None:
            if self.ends_with_drift:
                report["replica_drift"] = await self._measure_drift(group, state)
            report |= await self.evaluate(group, state)
        return state, report

    async def evaluate(self, worker: Worker, state: Any) -> Report:
        """Return the model's validation metrics by name, given this rank's training ``state``.

        If replicas have different weights, the settings select whether to evaluate their mean, each replica, or both.
        """
        if self.differs:
            return await self.replica.losses(worker, await self.gather_model(worker, state), self.get_trained(state))
        return await self.replica.score_state(worker, self.get_trained(state))

    async def gather_model(self, worker: Worker, state: Any) -> Values:
        """Return the full parameters and buffers, averaged over replicas if they differ, at no simulated cost."""
        trained = self.get_trained(state)
        if self.differs:
            return await self._average_replicas(worker, trained)
        # Validation uses worker 0's buffers, so the final model does too.
        buffers = {name: await worker.mesh.measuring().workers.broadcast(x, 0) for name, x in trained.buffers.items()}
        return await self.replica.parameters(worker, trained) | buffers

    @uniform
    async def _average_replicas(self, worker: Worker, trained: WorkerState) -> Values:
        replicas = worker.mesh.measuring().replicas
        local = self.replica.get_eval_shards(worker, trained)
        skipped = () if self.averages_frozen else trained.still
        local |= {name: await replicas.mean(x) for name, x in local.items() if name not in skipped}
        return await self.replica.whole(worker, local) | await self.replica.combine_buffers(worker, trained.buffers)

    async def _measure_drift(self, worker: Worker, state: Any) -> Tensor:
        trained = self.get_trained(state)
        # A frozen pipeline stage adds zero to the sums over stages.
        return await measure_replica_drift(worker, trained.params or [next(iter(trained.still.values())).new_zeros(1)])

    def _select_group(self, worker: Worker, step: int) -> Worker | None:
        if (replicas := self.list_model_replicas(step)) is None:
            return worker
        return worker.among(replicas) if worker.mesh.replicas.index in replicas else None

    def select_final_group(self, worker: Worker) -> Worker:
        return self._select_group(worker, self.job.steps) or worker

    async def parameters(self, worker: Worker, state: Any) -> Values | None:
        group = self._select_group(worker, self.job.steps)
        return None if group is None else await self.gather_model(group, state)

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        return self.replica.held(worker, self.get_trained(state))


def _replace_trained(state: Any, trained: WorkerState) -> Any:
    return trained if isinstance(state, WorkerState) else state._replace(trained=trained)
