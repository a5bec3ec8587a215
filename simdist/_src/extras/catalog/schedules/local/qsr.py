"""The quadratic synchronization rule (Gu et al., arXiv 2310.14423): longer rounds as the learning rate decays."""

from __future__ import annotations

import math
from collections.abc import Hashable

from simdist._src.base.settings import NonNegativeFloat, PositiveFloat, PositiveInt
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("qsr")
class QSR(OuterLoopSchedule):
    """QSR: local SGD whose rounds grow with the inverse square of the learning rate (arXiv 2310.14423).

    A round that starts at learning rate g has ``max(every, floor((alpha / g)^power))`` steps, or ``every`` steps during
    the learning rate warmup. The last round ends with the run. The rule needs a decaying ``lr_schedule``.

    Bytes: One model all-reduced per round.

    Deviations: The default of ``alpha`` is our choice.

    Checked against: Synchronization steps recorded from hmgxr128/QSR
    (``tests/training/schedules/test_outer_loop_methods.py``).

    Attributes:
        every: Minimum number of steps between synchronizations (H_base in the paper).
        alpha: The growth coefficient, in the units of ``optimizer.lr``. The paper tunes it; null selects the value at
            which rounds start to grow as soon as the learning rate decays.
        power: The exponent; the paper compares 2 with 1 and 3.
    """

    name: str = "qsr"
    every: PositiveInt = 4
    alpha: NonNegativeFloat | None = None
    power: PositiveFloat = 2.0

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(startup=steps)

    def kind(self, step: int) -> Hashable:
        return step  # the rounds depend on the job

    def differs_if_last(self, job: Job, step: int) -> bool:
        return step not in self.list_synchronizations(job) or super().differs_if_last(job, step)

    def list_synchronizations(self, job: Job) -> list[int]:
        """Return the steps after which the replicas synchronize, in order."""
        ends, done = [], 0
        rates = [job.lr(job.rule, step) for step in range(1, job.steps + 1)]
        alpha = max(rates) * self.every ** (1 / self.power) if self.alpha is None else self.alpha
        while done < job.steps:
            length = self.every
            if done >= job.lr_schedule.warmup and alpha:
                # Clamp before the power, which could overflow.
                ratio = min(alpha / rates[done], (job.steps + 1) ** (1 / self.power))
                length = max(length, math.floor(ratio**self.power))
            done = min(done + length, job.steps)
            ends.append(done)
        return ends

    def review(self, job: Job) -> list[str]:
        note = f"schedule: {self.name} is local SGD under a constant learning rate; set lr_schedule.shape=cosine"
        return super().review(job) + ([note] if job.lr_schedule.shape == "constant" else [])

    def review_plan(self, job: Job) -> list[str]:
        note = "schedule: the estimate covers only the first, shortest round; set steps to the length of the run"
        return super().review_plan(job) + ([note] if job.steps <= self.every else [])

    def program(self, job: Job) -> QSRProgram:
        return QSRProgram(job, self)


class QSRProgram(OuterLoopProgram):
    """The QSR worker program."""

    def __init__(self, job: Job, settings: QSR) -> None:
        super().__init__(job, settings)
        self.round_ends = frozenset(settings.list_synchronizations(job))

    def ends_round(self, step: int) -> bool:
        return step in self.round_ends
