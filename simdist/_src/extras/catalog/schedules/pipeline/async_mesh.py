"""AsyncMesh (Ajanthan et al., arXiv 2601.22442): asynchronous stages with delayed sparse averaging over replicas."""

from __future__ import annotations

import math
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from simdist._src.base.settings import Fraction, NonNegativeInt, PositiveFloat, PositiveInt
from simdist._src.extras.catalog.schedules.local.sparse_subsets import SparseSubsets
from simdist._src.extras.catalog.schedules.pipeline.asynchronous import AsyncPipelineProgram, AsyncSchedule
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.local.base import LocalProgram, PeerSchedule
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Handle, MeshShape, Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import DynamicState
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("async_mesh")
class AsyncMesh(AsyncSchedule, PeerSchedule):
    """AsyncMesh: asynchronous pipeline stages whose replicas average a few parameters at a time, without waiting.

    After an update, a worker starts an all-reduce of the next ``fraction`` of its shards, in a seeded rotation and
    encoded with ``wire.params``. ``delay`` exchanges later it replaces those weights w by their stale mean a, plus a
    correction for their drift since then, ``d = w - w_sent``. Optimizer states stay local, and the final model is the
    mean of the replicas.

    Paper: arXiv 2601.22442.

    Bytes: As ``pipeline`` between stages. Replicas all-reduce ``fraction`` of a model per exchange, and no gradients.

    Deviations: The start of the drift's moving average and the cosine of its rate are our choices.

    Checked against: A plain loop (``tests/extras/catalog/schedules/pipeline/test_asynchronous.py``).

    Attributes:
        fraction: Share of a stage's parameters in each exchange (p in the paper).
        every: Steps between exchanges.
        delay: Exchanges from sending to merging (tau). A mean that has not arrived by then stalls the stage.
        correction: ``ema`` sets ``w = a + e``, where ``e <- (1 - r) e + r d`` on the merged coordinates; e starts at
            zero, and the first merge uses r = 1. ``weight_update`` sets ``w = a + r d``, and ``avg`` sets ``w = a``.
        rate: The correction's rate r (lambda) during the first ``constant_exchanges``.
        constant_exchanges: Number of merges after which r follows a cosine to ``final_rate`` at the end of the run.
        final_rate: The rate r of the last merge, if the run has more than ``constant_exchanges``.
    """

    name: str = "async_mesh"
    fraction: Annotated[PositiveFloat, Field(le=1)] = 0.05
    every: PositiveInt = 1
    delay: NonNegativeInt = 10
    correction: Literal["ema", "weight_update", "avg"] = "ema"
    rate: Fraction = 0.5
    constant_exchanges: NonNegativeInt = 1000
    final_rate: Fraction = 0.01

    trains: ClassVar[frozenset[str]] = PeerSchedule.trains - {"gradient_rule"}

    @property
    def cycle(self) -> int:
        return self.every

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        tag_period = (self.delay + 1) * self.every
        return super().find_step_pattern(mesh, steps).combine(StepPattern(tag_period, startup=tag_period))

    def review(self, job: Job) -> list[str]:
        notes = super().review(job)
        if job.mesh.replicas == 1:
            notes.append("mesh.replicas: with one replica there is nothing to average, as under async_pipeline")
        elif job.steps // self.every <= self.delay:
            notes.append(f"schedule.delay: the run ends before the first mean is merged, after {self.delay} exchanges")
        return notes

    def compute_rate(self, merge: int, steps: int) -> float:
        """Return the correction's rate for merge number ``merge`` (from 0) of a run with ``steps`` steps."""
        if merge < self.constant_exchanges:
            return self.rate
        progress = (merge + 1 - self.constant_exchanges) / (steps // self.every - self.delay - self.constant_exchanges)
        return self.final_rate + (self.rate - self.final_rate) * (1 + math.cos(math.pi * progress)) / 2

    def program(self, job: Job) -> AsyncMeshProgram:
        return AsyncMeshProgram(self.adjust_to_delay(job), self)


class AsyncMeshState(NamedTuple):
    """The fields of :class:`.asynchronous.AsyncState`, and those of the averaging.

    Attributes:
        exchanges: The ``mean`` and this worker's ``sent`` values of each exchange in flight, by its number.
        drift: The moving average e of each element's drift; empty unless the correction is ``ema``.
    """

    trained: WorkerState
    pipeline: DynamicState
    exchanges: DynamicState
    drift: Tensor


class AsyncMeshProgram(LocalProgram):
    """The AsyncMesh program of one stage."""

    def __init__(self, job: Job, settings: AsyncMesh) -> None:
        super().__init__(job, settings)
        self._settings, self._trainer = settings, AsyncPipelineProgram(self.replica.job, settings.stash)
        self._subsets = SparseSubsets(self.replica.layout.moving, settings.fraction, True, job.seed)

    async def start(self, worker: Worker) -> AsyncMeshState:
        trained, pipeline = await self._trainer.start(worker.within("shards"))
        corrects = self._settings.correction == "ema" and self.job.mesh.replicas > 1
        like = next(iter((*trained.params, *trained.still.values())))
        return AsyncMeshState(trained, pipeline, DynamicState(), like.new_zeros(self._subsets.size * corrects))

    async def train(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        return await self._trainer.train(worker.within("shards"), state, step)

    async def synchronize(self, worker: Worker, state: AsyncMeshState, step: int) -> AsyncMeshState:
        settings, subsets = self._settings, self._subsets
        if step % settings.every or worker.mesh.replicas.size == 1 or not subsets.size:
            return state
        flat, number = subsets.flatten(self.get_shards(state)), step // settings.every - 1
        sent = flat[subsets.select(number, flat.device)]
        replicas = worker.labelled("outer_sync", "sparse parameters", "params").mesh.replicas
        handle = await worker.begin(replicas.mean(sent), tag=number % (settings.delay + 1))
        state.exchanges[str(number)] = {"mean": handle.value, "sent": sent}
        if (due := number - settings.delay) < 0:
            return state
        exchange, positions = state.exchanges.pop(str(due)), subsets.select(due, flat.device)
        merged = await Handle(due % (settings.delay + 1), exchange["mean"]).wait()
        drift, rate = flat[positions] - exchange["sent"], settings.compute_rate(due, self.job.steps)
        if settings.correction == "ema":
            average = torch.lerp(state.drift[positions], drift, rate if due else 1.0)
            state, merged = state._replace(drift=state.drift.index_copy(0, positions, average)), merged + average
        elif settings.correction == "weight_update":
            merged = merged + rate * drift
        replaced: AsyncMeshState = self.replace_shards(state, subsets.scatter(worker, flat, positions, merged))
        return replaced

    def held(self, worker: Worker, state: AsyncMeshState) -> dict[str, float]:
        outer = super().held(worker, state._replace(pipeline=DynamicState()))["outer"]
        return {**self._trainer.held(worker, state), "outer": outer}
