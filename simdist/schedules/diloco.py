"""DiLoCo (Douillard et al., arXiv 2311.08105): replicas train independently and synchronize periodically."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar

from pydantic import Field, field_validator
from torch import Tensor

from simdist.errors import InputError
from simdist.optimizers import SGD, MeshShape
from simdist.optimizers.base import Rule
from simdist.optimizers.config import OptimizerSetting
from simdist.parallelism.job import Job
from simdist.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist.parallelism.replica import TRAINING_FEATURES, Replica
from simdist.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist.parallelism.resharding.worker_states import reshard_outer_states, reshard_worker_states
from simdist.program import Worker
from simdist.program.program import Program, Report
from simdist.schedules.schedule import Schedule, schedules
from simdist.settings import PositiveInt

#: The outer optimizer settings from the paper.
OUTER_DEFAULTS: dict[str, Any] = {"lr": 0.7, "momentum": 0.9, "nesterov": True}


@schedules.register("diloco")
class DiLoCo(Schedule):
    """DiLoCo: replicas train independently, and an outer optimizer periodically applies their mean change.

    The outer gradient is the replicas' mean parameter change since the last synchronization. It is sent according to
    ``wire.grads`` and ``compression.replicas``. All replicas continue from the updated parameters and keep their inner
    optimizer state. With ``outer: {name: sgd, lr: 1}`` this is local SGD. Evaluation uses the mean of the replicas
    unless ``evaluation.of`` is set.

    Attributes:
        every: Steps between synchronizations (H in the paper, which uses 500).
        outer: The outer optimizer, run at a constant learning rate. Any optimizer works; settings given without a
            ``name`` override those of the default, SGD with Nesterov momentum.
    """

    name: str = "diloco"
    every: PositiveInt = 100
    outer: OptimizerSetting = Field(default_factory=lambda: SGD(**OUTER_DEFAULTS))

    compresses: ClassVar[bool] = True
    differs: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"buffers", "ema", "gradient_sync"}

    @property
    def cycle(self) -> int:
        return self.every

    def kind(self, step: int) -> bool:
        return step % self.every == 0

    @field_validator("outer", mode="before")
    @classmethod
    def _apply_outer_defaults(cls, value: Any) -> Any:
        return (
            {"name": "sgd", **OUTER_DEFAULTS, **value} if isinstance(value, Mapping) and "name" not in value else value
        )

    @field_validator("outer")
    @classmethod
    def _reject_eval_modes(cls, value: Rule) -> Rule:
        if value.has_modes:
            raise ValueError(
                "got an optimizer with separate training and evaluation parameters, which is not supported as the "
                "outer optimizer; expected one without train() and eval(), such as sgd"
            )
        return value

    def averages(self, axis: str, job: Job) -> Job:
        if axis == "replicas":
            return replace(job, rule=self.outer)
        return replace(job, mesh=MeshShape(1, job.mesh.shards))

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        if old.mesh.replicas != new.mesh.replicas:
            raise InputError(f"each {self.name} replica has its own inner optimizer, so only mesh.shards can change")
        inner, outer = ((self.averages(axis, old), self.averages(axis, new)) for axis in ("shards", "replicas"))
        trained = [
            reshard_worker_states(*inner, [replica], [fresh], note)[0]
            for replica, fresh in zip(select(saved, "trained"), select(initial, "trained"), strict=True)
        ]
        return reshard_outer_states(*outer, saved, initial, trained, note)

    def program(self, job: Job) -> DiLoCoProgram:
        return DiLoCoProgram(job, self)


class DiLoCoProgram(Program):
    """The DiLoCo worker program: local training steps with a periodic outer step."""

    def __init__(self, job: Job, settings: DiLoCo) -> None:
        self.job, self.every = job, settings.every
        self.replica = Replica(settings.averages("shards", job))
        self.outer = Outer(settings.averages("replicas", job), self.replica)

    async def start(self, worker: Worker) -> OuterLoopState:
        return await self.outer.start(worker)

    async def step(self, worker: Worker, state: OuterLoopState, step: int) -> tuple[OuterLoopState, Report]:
        trained, report = await self.replica.train(worker.within("shards"), state.trained, step)
        state = state._replace(trained=trained)
        if step % self.every == 0:
            state, change = await self.outer.mean(worker, state, step)
            state = await self.outer.apply(worker, state, change)
        if self.job.evaluates(step):
            report |= await self.replica.losses(worker, await self.parameters(worker, state), state.trained)
        return state, report

    async def parameters(self, worker: Worker, state: OuterLoopState) -> dict[str, Tensor]:
        return await self.outer.parameters(worker, state)

    def held(self, worker: Worker, state: OuterLoopState) -> dict[str, float]:
        return self.outer.held(worker, state)
