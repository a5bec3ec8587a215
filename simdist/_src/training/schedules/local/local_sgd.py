"""Local SGD (Stich, arXiv 1805.09767) and post-local SGD (Lin et al., arXiv 1808.07217)."""

from __future__ import annotations

from collections.abc import Hashable

from simdist._src.base.settings import NonNegativeInt, PositiveInt
from simdist._src.training.parallelism import Reduction, Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import OuterLoopState
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("local_sgd")
class LocalSGD(OuterLoopSchedule):
    """Local SGD: replicas train independently and periodically average their parameters (arXiv 1805.09767).

    Any optimizer works, and its state stays local. Replicas send their change since the last average, according to
    ``wire.outer`` and ``compression.replicas``.

    Bytes: One model all-reduced per round, and per step of the ``warmup``.

    Checked against: A plain loop (``tests/training/schedules/test_outer_loop_methods.py``).

    Attributes:
        every: Steps between synchronizations.
        warmup: Number of initial steps in which replicas average their gradients instead, as in post-local SGD (arXiv
            1808.07217). These gradients are clipped before the average and bypass ``compression.replicas``.
    """

    name: str = "local_sgd"
    every: PositiveInt = 8
    warmup: NonNegativeInt = 0

    @property
    def cycle(self) -> int:
        return self.warmup + self.every

    def count_planned_steps(self, mesh: MeshShape, micro_batches: int) -> int:
        return self.every

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(self.every, max(self.warmup, super().find_step_pattern(mesh, steps).startup))

    def kind(self, step: int) -> Hashable:
        return "warmup" if step <= self.warmup else (step - self.warmup) % self.every == 0

    def program(self, job: Job) -> LocalSGDProgram:
        return LocalSGDProgram(job, self)


class LocalSGDProgram(OuterLoopProgram):
    """The worker program of local SGD, with gradient averaging during the warmup."""

    def __init__(self, job: Job, settings: LocalSGD) -> None:
        super().__init__(job, settings)
        self.warmup = settings.warmup
        self.gradient_reduction = Reduction(self.outer.layout)

    def ends_round(self, step: int) -> bool:
        return step > self.warmup and (step - self.warmup) % self.every == 0

    async def train(self, worker: Worker, state: OuterLoopState, step: int) -> tuple[OuterLoopState, Report]:
        if step > self.warmup:
            return await super().train(worker, state, step)

        async def average(grads: Values) -> Values:
            means, _ = await self.gradient_reduction.average(grads, {}, "grad_reduce", worker, step)
            return means

        trained, report = await self.replica.train(worker.within("shards"), state.trained, step, average, peers=worker)
        # The replicas are still identical, so their parameters are the anchor of the first round.
        anchor = self.outer.layout.stack(self.replica.layout.unstack(trained.params))
        return state._replace(trained=trained, anchor=anchor), report
