"""The program of a mesh with pipeline stages, in which each stage runs a schedule's program on its own part."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torch import Tensor

from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pipeline.assembly import assemble_buffers, assemble_params
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, ProgramWrapper


class StagedProgram(ProgramWrapper):
    """Runs one program per stage, each on a mesh of only that stage's replicas and shards.

    With tensor parallelism, each slice of a stage, or of a model without stages, has such a mesh.

    Args:
        build: Returns the program for the job of one stage.
    """

    def __init__(self, job: Job, build: Callable[[Job], Program]) -> None:
        jobs = [job.restrict_to_stage(index) for index in range(len(job.stages))] or [job]
        split = job.task.tensor_split
        self._stages = job.stages
        self._mesh = replace(job.mesh, stages=len(jobs), tensor=split.size if split else 1)
        self._programs = list(map(build, jobs))

    def _enter(self, worker: Worker) -> tuple[Program, Worker]:
        within = worker.within_stage(self._mesh)
        return self._programs[within.mesh.stages.index or 0], within

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        program, worker = self._enter(worker)
        own = await program.parameters(worker, state)
        if own is None or any(x.is_meta for x in own.values()):
            return None
        stage = self._stages[worker.mesh.stages.index or 0]
        return await assemble_params(worker, stage, own) | await assemble_buffers(worker, stage, own)
