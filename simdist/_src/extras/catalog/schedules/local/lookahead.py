"""Lookahead (Zhang et al., arXiv 1907.08610): k steps forward, one step back."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, NamedTuple

from torch import Tensor

from simdist._src.base.settings import Fraction, PositiveInt
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import TRAINING_FEATURES, WorkerState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist._src.training.parallelism.resharding.worker_states import (
    combine_fields,
    reshard_stacks,
    reshard_worker_states,
)
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Conflicts, Periodic, Schedule, schedules
from simdist._src.worker.program import Worker


class LookaheadState(NamedTuple):
    """The synchronous training state, and the local shards of the slow weights, stacked like its parameters."""

    trained: WorkerState
    slow: list[Tensor]


@schedules.register("lookahead")
class Lookahead(Periodic, Schedule):
    """Lookahead: synchronous training that periodically steps back toward slow weights (arXiv 1907.08610).

    Every ``every`` steps, ``slow <- slow + alpha (x - slow)`` and ``x <- slow``. Its low-communication form is
    ``diloco`` with ``outer: {name: sgd, lr: alpha}``.

    Bytes: As ``every_step``.

    Checked against: ``diloco`` on one replica (``tests/training/schedules/test_outer_loop_methods.py``).

    Attributes:
        every: Fast steps per slow step (k in the paper).
        alpha: The step size of the slow weights.
    """

    name: str = "lookahead"
    averages_exactly: ClassVar[bool] = True
    every: PositiveInt = 5
    alpha: Fraction = 0.5

    supports_stages: ClassVar[bool] = True
    compresses: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES
    conflicts: ClassVar[Conflicts] = {"modes": "steps back only the trained parameters"}

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job, rule=job.rule.allow_external_updates(job.mesh.shards))

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        old, new = self.averages("shards", old), self.averages("shards", new)
        trained = reshard_worker_states(old, new, select(saved, "trained"), select(initial, "trained"), note)
        slow = reshard_stacks(old.layout(), new.layout(), select(saved, "slow"), note)
        return combine_fields({"trained": trained, "slow": slow}, new.mesh)

    def program(self, job: Job) -> LookaheadProgram:
        return LookaheadProgram(self.averages("shards", job), self)


class LookaheadProgram(ReplicaProgram):
    """The Lookahead worker program."""

    def __init__(self, job: Job, settings: Lookahead) -> None:
        super().__init__(job)
        self.settings = settings

    async def start(self, worker: Worker) -> LookaheadState:
        trained = await self.replica.start(worker)
        return LookaheadState(trained, list(trained.params))

    async def synchronize(self, worker: Worker, state: LookaheadState, step: int) -> LookaheadState:
        if step % self.settings.every or not state.slow:  # a frozen pipeline stage has no slow weights
            return state
        trained, slow = state
        size = sum(worker.ops.own_bytes(x) for x in slow)
        flops = 3.0 * size / slow[0].element_size()
        await worker.labelled("optimizer").compute(flops, "slow weights", memory_bytes=4 * size, work="elementwise")
        slow = [x + self.settings.alpha * (fast - x) for x, fast in zip(slow, trained.params, strict=True)]
        return LookaheadState(trained._replace(params=list(slow)), slow)

    def held(self, worker: Worker, state: LookaheadState) -> dict[str, float]:
        return {**self.replica.held(worker, state.trained), "outer": float(sum(map(worker.ops.own_bytes, state.slow)))}
