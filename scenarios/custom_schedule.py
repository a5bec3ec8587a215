"""A custom schedule: synchronize every step at first, then periodically (post-local SGD, arXiv 1808.07217).

python scenarios/custom_schedule.py
python scenarios/custom_schedule.py --set schedule.together=0
"""

from dataclasses import replace
from typing import ClassVar

from torch import Tensor

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import SGD, AdamW
from simdist.program import MeshShape, Worker
from simdist.schedules import Job, Outer, OuterLoopState, Program, Replica, Report, Schedule
from simdist.workloads import ByteGPT


class PostLocal(Schedule):
    """Parameters are averaged after each of the first ``together`` steps, then every ``every`` steps."""

    name: str = "post_local"
    together: int = 20
    every: int = 10

    differs: ClassVar[bool] = True  # replicas diverge between synchronizations
    supports_stacking = True  # leading dimensions may index workers

    @property
    def cycle(self) -> int:  # default number of steps that `simdist plan` simulates
        return self.together + self.every

    def averages(self, axis: str, job: Job) -> Job:
        # SGD with lr=1 on the mean parameter change averages the replicas. Each replica trains on its own mesh.
        return replace(job, rule=SGD(lr=1)) if axis == "replicas" else replace(job, mesh=MeshShape(1, job.mesh.shards))

    def program(self, job: Job) -> Program:
        return PostLocalProgram(job, self)


class PostLocalProgram(Program):
    def __init__(self, job: Job, settings: PostLocal) -> None:
        self.job, self.settings = job, settings
        self.replica = Replica(settings.averages("shards", job))
        self.outer = Outer(settings.averages("replicas", job), self.replica)

    async def start(self, worker: Worker) -> OuterLoopState:
        return await self.outer.start(worker)

    async def step(self, worker: Worker, state: OuterLoopState, step: int) -> tuple[OuterLoopState, Report]:
        trained, report = await self.replica.train(worker.within("shards"), state.trained, step)
        state = state._replace(trained=trained)
        if step <= self.settings.together or step % self.settings.every == 0:
            state, change = await self.outer.mean(worker, state, step)
            state = await self.outer.apply(worker, state, change)
        if self.job.evaluates(step):
            report |= await self.replica.losses(worker, await self.parameters(worker, state), state.trained)
        return state, report

    async def parameters(self, worker: Worker, state: OuterLoopState) -> dict[str, Tensor]:
        return await self.outer.parameters(worker, state)


def scenario() -> Scenario:
    return Scenario(
        name="custom-schedule",
        steps=60,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=4),
        mesh=MeshSettings(replicas=4),
        optimizer=AdamW(lr=0.01),
        schedule=PostLocal(),
        network=Star(bandwidth="10Mbit/s", latency="20ms"),
        compute=ComputeSettings(device="cpu-core"),
        engine=simdist.EngineSettings(name="stacked", threads=1),
    )


if __name__ == "__main__":
    simdist.main()
