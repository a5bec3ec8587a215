"""Sparse gossip followed by a single global merge (Zhu et al., arXiv 2507.06542)."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.base.settings import Fraction, PositiveFraction, PositiveInt
from simdist._src.extras.catalog.schedules.decentralized.gossip import MixingProgram, MixingSchedule
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.decentralized.graphs import Graph
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("single_merge")
class SingleMerge(MixingSchedule):
    """Rare gossip with a random peer, and one all-reduce of the parameters after the last step (arXiv 2507.06542).

    After each round, a replica averages its parameters with those of one random peer with probability
    ``edge_probability``, as in the authors' code. Validation evaluates the mean of the replicas, which is the model
    that a merge at that step would give; ``evaluation.of: both`` adds the replicas' own losses.

    Bytes: One model per exchange with a peer, and one all-reduced per ``merge``. A run that a callback stops early does
    not pay for the last merge, although its final model is the mean.

    Deviations: Starting all replicas from the same parameters is our choice. The exchange is one-way, as in the
    authors' code. ``graph: matching`` gives the doubly stochastic mixing that their theory assumes, with the same
    expected bytes for an even number of replicas.

    Checked against: A plain loop (``tests/extras/catalog/schedules/test_gossip.py``).

    Attributes:
        window: The final fraction of the steps in which every round ends with an all-reduce instead of gossip.
    """

    name: str = "single_merge"
    graph: Graph = "random_peer"
    edge_probability: PositiveFraction | None = 0.2
    every: PositiveInt = 100
    window: Fraction = 0.0

    def merges(self, step: int, steps: int) -> bool:
        """Return whether all replicas average their parameters after ``step`` of a run of ``steps``."""
        return step == steps or (step % self.every == 0 and steps - step < round(self.window * steps))

    def explain_fixed_steps(self) -> str:
        return "the replicas merge in the last steps of the run"

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return super().find_step_pattern(mesh, steps)._replace(ending=round(self.window * steps))

    def review(self, job: Job) -> list[str]:
        note = (
            f"schedule.window: the last {self.window:g} of {job.steps} steps contain no round before the final merge, "
            "so the window has no effect; raise it or lower schedule.every"
        )
        last_round = (job.steps - 1) // self.every * self.every
        is_empty = self.window and not (last_round and self.merges(last_round, job.steps))
        return super().review(job) + ([note] if is_empty else [])

    def review_plan(self, job: Job) -> list[str]:
        note = (
            f"schedule: the estimate spreads the final merge over {job.steps} steps; set steps to the length of the run"
        )
        return [*super().review_plan(job), note]

    def program(self, job: Job) -> SingleMergeProgram:
        return SingleMergeProgram(job, self)


class SingleMergeProgram(MixingProgram):
    """The worker program: local steps, after which the replicas gossip or merge if that is due."""

    settings: SingleMerge
    ends_with_drift: ClassVar[bool] = False

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        before, merges = state, self.settings.merges(step, self.job.steps)
        state, report = await self.train(worker, state, step)
        if self.mixes(step) and not merges:
            state = await self.gossip(worker, state, step // self.every - 1)
        if self.job.evaluates(step):
            # Measured first, because a merge removes the drift.
            report["replica_drift"] = await self._measure_drift(worker, state)
        if merges and state.params:
            state = await self.merge(worker, state)
        return await self.finish_step(worker, state, step, report, before)
