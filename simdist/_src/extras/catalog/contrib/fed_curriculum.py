"""Data curricula in federated learning."""

import math
from collections.abc import Callable
from typing import ClassVar, Literal

import torch

from simdist.parallelism import Values
from simdist.program import Worker
from simdist.program.random import stream
from simdist.program.state_serialization import DynamicState
from simdist.schedules import (
    ClientExamples,
    ClientResult,
    ClientState,
    Conflicts,
    FederatedProgram,
    FederatedSchedule,
    Job,
    Report,
)
from simdist.settings import PositiveFraction

_PACING: dict[str, Callable[[float], float]] = {
    "linear": lambda s: s,
    "quadratic": lambda s: s * s,
    "root": math.sqrt,
    "exponential": lambda s: math.expm1(10 * s) / math.expm1(10),
    "logarithmic": lambda s: 1 + math.log(s + math.exp(-10)) / 10,
    "step": math.floor,
}


class FedCurriculum(FederatedSchedule):
    """FedAvg whose clients start each round on their easiest examples, and add the harder ones step by step.

    A client sorts its N examples by their loss, and local step t samples from the first ``N (start + (1 - start)
    pacing(t / (ramp every)))``. Without ``workload.partition``, and for text, the examples are the round's batches.

    Paper: "When Do Curricula Work in Federated Learning?", ICCV 2023.

    Bytes: As ``fedavg``.

    Deviations: The formulas are those of sreevatsank1999/Curriculum-FL; the paper's text and settings are unconfirmed.
    The subset grows after each step instead of each pass, may be smaller than 32, and is sampled with replacement.
    Scoring by a pretrained expert and the curriculum over clients are left out.

    Checked against: Subset sizes in closed form, and a plain loop (``tests/extras/catalog/contrib/test_schedules.py``).

    Attributes:
        order: Start with the ``easiest`` or ``hardest`` examples, or with ``random`` ones, which needs no scoring.
        scoring: Score with the received (``global``) model, the client's last (``local``) one, or ``both``.
        pacing: How the subset grows.
        start: Fraction of the examples in the first step (b).
        ramp: Fraction of the round after which all examples are used (a).
    """

    name: str = "fed_curriculum"
    ignores_total_steps: ClassVar[bool] = False
    order: Literal["easiest", "hardest", "random"] = "easiest"
    scoring: Literal["global", "local", "both"] = "global"
    pacing: Literal["linear", "quadratic", "root", "exponential", "logarithmic", "step"] = "linear"
    start: PositiveFraction = 0.2
    ramp: PositiveFraction = 0.8

    conflicts: ClassVar[Conflicts] = {"shards": "scores with the whole model", "privacy": "selects examples by loss"}

    def count_examples(self, size: int, position: int) -> int:
        """Return from how many of ``size`` examples the local step ``position`` (from 0) samples."""
        progress = _PACING[self.pacing](min(1.0, position / (self.ramp * self.every)))
        return min(size, max(1, int(round(size * (self.start + (1 - self.start) * progress), 6))))

    def review(self, job: Job) -> list[str]:
        notes = super().review(job) + ClientExamples.review(job)
        if self.order == "random" and self.scoring != "global":
            notes.append("schedule.scoring: has no effect with the order 'random'")
        return notes

    def program(self, job: Job) -> FederatedProgram:
        return _Program(job, self)


class _Program(FederatedProgram):
    def __init__(self, job: Job, settings: FedCurriculum) -> None:
        super().__init__(job, settings)
        self.settings = settings

    def init_slot_memory(self, params: Values) -> Values:
        return {} if self.settings.scoring == "global" else params

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        settings, position = self.settings, (step - 1) % self.every
        examples = ClientExamples(self.job, state.client, range(step - position, step - position + self.every))
        if position:
            order = state.scratch["order"]
        elif settings.order == "random":
            order = torch.randperm(len(examples), generator=stream(self.job.seed, "curriculum", state.client, step))
        else:
            models = {"global": [state.anchor], "local": [state.memory], "both": [state.anchor, state.memory]}
            still, buffers = state.trained.still, state.trained.buffers
            losses = [await examples.score(worker, still | model, buffers) for model in models[settings.scoring]]
            order = torch.stack(losses).sum(0).argsort(descending=settings.order == "hardest", stable=True)
        subset = examples.sample_from(order[: settings.count_examples(len(examples), position)])
        trained, report = await self.replica.with_transform(subset).train(
            worker, state.trained, step, None, state.client
        )
        return state._replace(trained=trained, scratch=DynamicState(order=order)), report

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        return ClientResult(change, {}, self.init_slot_memory(self.layout.unstack(state.trained.params)))
