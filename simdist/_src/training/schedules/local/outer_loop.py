"""Base classes for schedules in which an outer optimizer applies the replicas' mean parameter change."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist._src.training.parallelism.resharding.worker_states import reshard_outer_states, reshard_worker_states
from simdist._src.training.schedules.local.base import LocalProgram
from simdist._src.training.schedules.local.elastic import ElasticSchedule
from simdist._src.training.schedules.schedule import Periodic
from simdist._src.worker.program import Worker


class OuterLoopSchedule(Periodic, ElasticSchedule):
    """Base class for schedules that update common parameters, the *anchor*, every ``every`` steps.

    The outer gradient is the replicas' mean parameter change since the last synchronization. It is sent according to
    ``wire.outer`` and ``compression.replicas``.
    """

    every: PositiveInt

    @property
    def outer_optimizer(self) -> Rule:
        """The optimizer that updates the anchor. The default averages the replicas."""
        return SGD(lr=1.0)

    def compute_matrix_scale(self, job: Job, step: int) -> float:
        """Return the factor on the learning rate of an outer matrix optimizer, in the round that ends with ``step``."""
        return 1.0

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job, rule=self.outer_optimizer) if axis == "replicas" else super().averages(axis, job)

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        trained = self.reshard_replicas(old, new, saved, initial, note)
        before, after = self.averages("replicas", old), self.averages("replicas", new)
        return reshard_outer_states(before, after, saved, initial, trained, note)

    def reshard_replicas(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        """Return the inner training state of each new worker; the arguments are those of :meth:`reshard`."""
        if old.mesh.replicas != new.mesh.replicas:
            raise InputError(f"each {self.name} replica has its own inner optimizer, so only mesh.shards can change")
        before, after = self.averages("shards", old), self.averages("shards", new)
        return [
            reshard_worker_states(before, after, [replica], [fresh], note)[0]
            for replica, fresh in zip(select(saved, "trained"), select(initial, "trained"), strict=True)
        ]

    def program(self, job: Job) -> LocalProgram:
        return OuterLoopProgram(job, self)


def drop_trained(part: OuterLoopState) -> OuterLoopState:
    """Return the outer state of a part of the model without the inner training state, which all parts share."""
    nothing: Any = None
    return part._replace(trained=nothing)


class OuterLoopProgram(LocalProgram):
    """Local training steps, with an outer step from whose result all replicas continue."""

    def __init__(self, job: Job, settings: OuterLoopSchedule) -> None:
        super().__init__(job, settings)
        self.settings, self.every = settings, settings.every
        self.outer = Outer(settings.averages("replicas", job), self.replica)

    async def start(self, worker: Worker) -> OuterLoopState:
        return await self.outer.start(worker)

    def ends_round(self, step: int) -> bool:
        """Return whether the replicas synchronize after ``step``."""
        return step % self.every == 0

    def ends_with_update(self, step: int) -> bool:
        return not self.ends_round(step)

    async def synchronize(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        if not self.ends_round(step):
            return state
        state, change = await self.outer.mean(worker, state, step)
        return await self.outer.apply(worker, state, change, 1.0, self.settings.compute_matrix_scale(self.job, step))

    async def gather_model(self, worker: Worker, state: OuterLoopState) -> dict[str, Tensor]:
        return await self.outer.parameters(worker, state)
