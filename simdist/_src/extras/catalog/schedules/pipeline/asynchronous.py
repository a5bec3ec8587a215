"""Asynchronous pipelines: PipeDream (arXiv 1806.03377) and its Nesterov variant (Ajanthan et al., arXiv 2505.01099)."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

from simdist._src.base.settings import NonNegativeInt
from simdist._src.extras.catalog.optimizers.nadam import NAdam
from simdist._src.models.stages import StagePass
from simdist._src.training.optimizers.base import Decay
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pipeline.passes import PipelineStep
from simdist._src.training.parallelism.replica import TRAINING_FEATURES, WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Conflicts, Schedule, schedules
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import DynamicState
from simdist._src.worker.program.step_pattern import StepPattern


class AsyncSchedule(Schedule):
    """Base class for pipelines whose stages update after every ``accumulate`` backward passes, without a flush.

    Attributes:
        stash: Whether a backward pass uses the weights of its forward pass (weight stashing). If false, it recomputes
            the forward pass with the current weights, which costs time instead of memory.
        lr_discount_steps: Steps over which PipeMare's discount fades: a stage with a delay of d updates divides its
            learning rate by ``d^rho``, where rho falls linearly from 1 to 0. 0 disables it.
        stage_momentum: If set, a stage with a delay of d raises the optimizer's b1 to ``b1 + d (stage_momentum - b1) /
            P``. The paper uses both this and the discount without stashing.
    """

    stash: bool = True
    lr_discount_steps: NonNegativeInt = 0
    stage_momentum: Decay | None = None

    uniform: ClassVar[bool] = False
    supports_stages: ClassVar[bool] = True
    drains: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"gradient_rule": "updates its weights while micro-batches are in flight"}

    def list_conflicts(self) -> Conflicts:
        own = {"no_betas": ("raises the first beta of delayed stages", "schedule.stage_momentum=null")}
        return {**super().list_conflicts(), **({} if self.stage_momentum is None else own)}

    def kind(self, step: int) -> None:
        """Return the same key (None) for every step: the calls that dry runs share do not depend on it."""

    def count_in_flight(self, stage: int, stages: int, micro_batches: int) -> int:
        return stages - stage

    def explain_fixed_steps(self) -> str:
        return "the pipeline drains in the last steps, which changes the delays of their gradients"

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(self.cycle, startup=mesh.stages, ending=mesh.stages)

    def review(self, job: Job) -> list[str]:
        if not job.stages or isinstance(job.rule, NAdam):
            return []
        return [f"optimizer.name: {job.rule.name} does not correct for the stages' delay; the paper uses nadam"]

    def adjust_to_delay(self, job: Job) -> Job:
        """Return the job of one stage with the corrections for its delay."""
        betas: Any = getattr(job.rule, "betas", None)
        if job.stage is None or job.stage.in_flight == 1:
            return job
        delay = (job.stage.in_flight - 1) // job.accumulate
        if self.stage_momentum is not None:
            first = betas[0] + delay * (self.stage_momentum - betas[0]) / len(job.stage.split.stages)
            job = replace(job, rule=job.rule.model_copy(update={"betas": (first, *betas[1:])}))
        if steps := self.lr_discount_steps:
            job = replace(job, lr_factor=lambda step: max(1, delay) ** -max(0.0, 1 - step / steps))
        return job if self.stash else replace(job, activation_checkpointing="full")


class AsyncState(NamedTuple):
    """A worker's training state, and the ``waiting`` and ``borrowed`` fields of its :class:`PipelineStep`."""

    trained: WorkerState
    pipeline: DynamicState


class AsyncPipelineProgram(ReplicaProgram):
    """The program of a stage whose micro-batches stay in flight from one step to the next.

    Validation uses each stage's weights after its update number ``step``.
    """

    def __init__(self, job: Job, stash: bool) -> None:
        super().__init__(job)
        self._stash = stash
        #: Autograd graphs by worker. They are only a cache: a resumed worker recomputes them from its state.
        self._graphs: dict[int | None, dict[int, StagePass]] = defaultdict(dict)

    async def start(self, worker: Worker) -> AsyncState:
        """Return the worker's initial state."""
        return AsyncState(await self.replica.start(worker), DynamicState(waiting=[], borrowed={}))

    async def train(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        """Run ``step``. ``state`` has the fields of :class:`AsyncState`."""
        job = self.job
        if job.stage is None:
            return await super().train(worker, state, step)
        options = PipelineStep(flushes=False, stashes=self._stash, graphs=self._graphs[worker.index], **state.pipeline)
        trained, report = await self.replica.train(worker, state.trained, step, pipeline=options)
        if job.measures(step) and worker.index == 0:
            worker.observe(matrix=f"stage.{job.stage.index}", weight_delay=options.delay)
        pipeline = DynamicState(waiting=options.waiting, borrowed=options.borrowed)
        return state._replace(trained=trained, pipeline=pipeline), report

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        """Return the bytes kept between steps while the pipeline is full, by category."""
        job, sizes = self.job, self.replica.held(worker, state.trained)
        if job.stage is not None and self._stash:
            versions = math.ceil((job.stage.in_flight - 1) / job.accumulate)
            numel = sum(math.prod(piece.shape) for piece in self.replica.layout.moving)
            itemsize = max((job.precision.computing(x).element_size() for x in state.trained.params), default=0)
            sizes["stashed_weights"] = float(versions * numel * itemsize)
        return sizes


@schedules.register("async_pipeline")
class AsyncPipeline(AsyncSchedule):
    """Asynchronous 1F1B without bubbles; with the optimizer ``nadam``, the Nesterov method of arXiv 2505.01099.

    Stage s of P (from 0) keeps P - s micro-batches in flight and updates after every K = ``accumulate`` backward
    passes, so its gradients are ``floor((P - 1 - s) / K)`` updates old, or one more for a step's first micro-batches.
    Replicas average each stage's gradients before the update. ``clip_grad_norm`` limits each stage's own norm.

    The paper's method has K = 1, and another optimizer gives PipeDream. ``diagnostics.every`` records the age of the
    gradients as ``weight_delay``, and a plan counts the memory of ``stash`` as ``stashed_weights``. Validation uses
    each stage's weights after the same number of updates.

    Bytes: As ``pipeline``.

    Checked against: A plain loop with delayed weights
    (``tests/extras/catalog/schedules/pipeline/test_asynchronous.py``).
    """

    name: str = "async_pipeline"

    compresses: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"gradient_rule"}

    def program(self, job: Job) -> AsyncPipelineProgram:
        return AsyncPipelineProgram(self.adjust_to_delay(job), self.stash)
