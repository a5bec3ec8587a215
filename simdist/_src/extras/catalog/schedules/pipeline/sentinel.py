"""SENTINEL-style integrity checks on the messages between pipeline stages (Dolatabadi et al., arXiv 2603.03592)."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from simdist._src.base.settings import Fraction, NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt
from simdist._src.extras.catalog.schedules.pipeline.boundary_attacks import BoundaryAttack
from simdist._src.extras.catalog.schedules.pipeline.sentinel_link import LinkState, SentinelLink, list_incoming
from simdist._src.extras.catalog.schedules.pipeline.sentinel_verifier import (
    Verdict,
    Verifier,
    VerifierSettings,
    VerifierState,
    init_verifier,
)
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pipeline.links import Direction
from simdist._src.training.parallelism.pipeline.passes import PipelineStep
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.every_step import EveryStepProgram
from simdist._src.training.schedules.pipeline.synchronous import PipelineSchedule
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, Report
from simdist._src.worker.program.state_serialization import DynamicState, iter_tensors


class SentinelState(NamedTuple):
    """A worker's training state, and that of its link to the neighboring stages."""

    trained: WorkerState
    link: LinkState


@schedules.register("sentinel")
class Sentinel(PipelineSchedule):
    """SENTINEL-style pipeline: compares each message between stages with an EMA, and bans workers that deviate.

    A trusted verifier at the receiver flags a message if one of four distances to the EMA leaves
    ``[Q1 - kappa * IQR, Q3 + kappa * IQR]`` of the recent distances, and substitutes the EMA. The EMA is per feature,
    and the distances are L1, L2, sliced Wasserstein and sign flips. Runs report the ``detection_precision``,
    ``detection_recall`` and ``detection_f1`` of the bans. A short ``warmup`` leaves the thresholds wide: corrupted
    activations can then pass, and the honest worker that returns their gradients is banned instead.

    Paper: arXiv 2603.03592.

    Bytes: As ``pipeline``, plus control messages. With W workers per stage, M micro-batches and T tensors of H features
    in total, each boundary and direction adds ``W (M + 1)`` bytes of flags per step, and
    ``4 (W - 1) (W M (4 T + 1) + 2 H)`` to pool the statistics on rings.

    Deviations: Routes are fixed, so a banned worker is replaced by an honest one from the next step on, at no cost. The
    rules for kappa and for strikes are our choice, because the paper's are unconfirmed. A step that flags most of a
    stage counts as drift and gives no strikes. The paper's collapse of detection without an EMA is not reproduced.

    Checked against: ``pipeline`` when nobody attacks, and the formulas of the attacks and distances
    (``tests/extras/catalog/schedules/pipeline/test_sentinel.py``).

    Attributes:
        attack: The workers that corrupt their messages, and how. Null if all are honest.
        verify: Whether messages are checked. False gives the unprotected baseline, with the traffic of ``pipeline``.
        warmup: Steps in which verifiers accept every message and only learn.
        activation_beta: Decay per step of the EMA of activations.
        gradient_beta: Decay per step of the EMA of activation gradients.
        window: Number of recent steps whose accepted messages give the quartiles. Keep it well below ``warmup``,
            because the fast drift of the first steps makes the thresholds wide.
        kappa: Smallest distance of the thresholds from the quartiles, in interquartile ranges.
        false_positive_rate: kappa is raised until at most this fraction of the window's messages would be flagged. 1
            keeps it fixed.
        strikes: Number of strikes at which a worker is banned. Each flagged message is one strike.
        forgiveness: Strikes that each accepted message removes.
        skip_downstream: Whether later verifiers, forward and backward, substitute their EMA for a flagged micro-batch
            without judging it, so that honest workers are not blamed for their input.
    """

    name: str = "sentinel"
    attack: BoundaryAttack | None = None
    verify: bool = True
    warmup: NonNegativeInt = 1000
    activation_beta: Fraction = 0.9
    gradient_beta: Fraction = 0.8
    window: PositiveInt = 20
    kappa: PositiveFloat = 4.0
    false_positive_rate: Fraction = 0.01
    strikes: PositiveInt = 5
    forgiveness: NonNegativeFloat = 0.1
    skip_downstream: bool = True

    conflicts: ClassVar[Conflicts] = {"gradient_rule": "verifies one message per micro-batch and step"}

    @property
    def attack_start(self) -> int:
        """The first step in which attackers corrupt their messages."""
        return (self.attack.start if self.attack else None) or self.warmup + 1

    def configure_verifier(self, direction: Direction) -> VerifierSettings:
        """Return the settings of the verifiers of one direction."""
        beta = self.activation_beta if direction == "activations" else self.gradient_beta
        return VerifierSettings(beta, self.warmup, self.kappa, self.false_positive_rate, self.strikes, self.forgiveness)

    def select_attackers(self, job: Job) -> dict[int, list[int]]:
        """Return the attackers' indices within their stage, by stage."""
        stages = job.stages if job.stage is None else job.stage.split.stages
        return self.attack.select_attackers(len(stages) or 1, job.mesh.workers, job.seed) if self.attack else {}

    def review(self, job: Job) -> list[str]:
        attackers, workers, notes = max(map(len, self.select_attackers(job).values()), default=0), job.mesh.workers, []
        if not job.stages and job.stage is None:
            return [f"mesh.stages: 1 leaves {self.name} no messages between stages to check"]
        if self.verify and self.warmup >= job.steps:
            notes.append(f"schedule.warmup: {self.warmup} covers all {job.steps} steps, so no message is verified")
        if attackers and self.attack_start > job.steps:
            notes.append(f"schedule.attack.start: the attack begins at step {self.attack_start}, after the run ends")
        if self.verify and attackers and self.attack_start <= self.warmup:
            notes.append(
                f"schedule.attack.start: step {self.attack_start} is within the warm-up, in which verifiers learn to "
                "accept the attack"
            )
        if self.verify and 2 * attackers >= workers:
            notes.append(
                f"schedule.attack: {attackers} of a stage's {workers} workers attack; SENTINEL assumes a minority"
            )
        return notes

    def program(self, job: Job) -> Program:
        attackers = self.select_attackers(job)
        if job.stage is None:
            return EveryStepProgram(job)
        return SentinelProgram(job, job.stage, self, attackers.get(job.stage.index, []))


class SentinelProgram(ReplicaProgram):
    """The program of one stage, whose workers with an index in ``attackers`` attack until they are banned."""

    def __init__(self, job: Job, stage: StageTask, settings: Sentinel, attackers: list[int]) -> None:
        super().__init__(job)
        self.stage, self.settings, self.attackers = stage, settings, attackers
        self._verified = list_incoming(stage) if settings.verify else {}

    async def start(self, worker: Worker) -> SentinelState:
        trained = await self.replica.start(worker)
        messages, like = self.settings.window * worker.count * self.job.accumulate, next(iter_tensors(trained))
        verifiers: dict[str, VerifierState] = {
            direction: init_verifier(shapes, messages, like) for direction, shapes in self._verified.items()
        }
        return SentinelState(trained, LinkState(verifiers, False, DynamicState()))

    async def train(self, worker: Worker, state: SentinelState, step: int) -> tuple[SentinelState, Report]:
        settings, attacks, replica = self.settings, worker.index in self.attackers, self.replica
        verifiers = {
            key: Verifier(settings.configure_verifier(key), key, shapes, state.link.verifiers[key], step)
            for key, shapes in self._verified.items()
        }
        attack, checks = settings.attack if attacks else None, verifiers if settings.verify else None
        link = SentinelLink(
            self.stage, state.link, step, checks, settings.skip_downstream, attack, settings.attack_start
        )
        trained, report = await replica.train(worker, state.trained, step, pipeline=PipelineStep(link=link))
        state = SentinelState(trained, await link.finish_step(worker))
        if self.settings.verify:
            report |= _report_detection(link, attacks and step >= self.settings.attack_start, state.link.banned)
        return state, report

    def held(self, worker: Worker, state: SentinelState) -> dict[str, float]:
        verifiers = float(sum(map(worker.ops.own_bytes, iter_tensors(state.link.verifiers))))
        return self.replica.held(worker, state.trained) | {"verifiers": verifiers}


def _report_detection(link: SentinelLink, has_attacked: bool, banned: bool) -> Report:
    """Return one worker's part of the detection metrics.

    A column is the mean over the workers that report a value, so these ratios need no collective across stages, which
    would change the timing.
    """
    verdicts = [verdict for verifier in link.verifiers.values() for verdict in verifier.verdicts]
    return {
        "detection_precision": float(has_attacked) if banned else None,
        "detection_recall": float(banned) if has_attacked else None,
        "false_ban_rate": None if has_attacked else float(banned),
        "flagged_messages_per_worker": float(verdicts.count(Verdict.FLAGGED)),
    }
