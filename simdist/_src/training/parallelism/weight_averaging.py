"""EMA and SWA weight averaging, and recomputed batch norm statistics for SWA (Izmailov et al., arXiv 1803.05407)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, ProgramWrapper


def to_averages(params: Sequence[Tensor]) -> list[Tensor]:
    """Return ``params`` in float32 or wider, because in 16 bits a step's share of an average would round to nothing."""
    return [x.to(torch.promote_types(x.dtype, torch.float32)) for x in params]


def blend_averages(averages: Sequence[Tensor], params: Sequence[Tensor], decay: float) -> list[Tensor]:
    """Return the exponential moving averages after one more step."""
    return [decay * average + (1 - decay) * x for average, x in zip(averages, params, strict=True)]


async def simulate_averaging(worker: Worker, layout: Layout, averages: Sequence[Tensor], what: str) -> None:
    """Simulate the time of updating ``averages``, the EMA or SWA of this rank's weight shards, logged as ``what``."""
    real = [1 - a.stack.padding for a in layout.assignments]
    numel = sum(share * a.stack.local_numel for share, a in zip(real, layout.assignments, strict=True))
    nbytes = sum(share * worker.ops.own_bytes(x) for share, x in zip(real, averages, strict=True))
    await worker.labelled("averages").compute(3.0 * numel, what, memory_bytes=3 * nbytes, work="elementwise", kernels=1)


async def recompute_norm_statistics(job: Job, worker: Worker, params: Values, buffers: Values) -> Values:
    """Return batch norm buffers by name, recomputed on all workers' first training batches at no simulated cost.

    ``params`` (in the compute dtype) and ``buffers`` are the full model, identical on all workers. The result is empty
    unless stochastic weight averaging is on and ``job.swa.norm_batches``, the batches per worker, is positive.
    """
    if job.swa is None or not job.swa.norm_batches or not buffers or any(x.is_meta for x in params.values()):
        return {}
    task = job.task
    steps = range(1, job.swa.norm_batches + 1)
    model = worker.ops.plain(params), worker.ops.plain(buffers)
    names: list[str] = []

    def measure(index: int) -> Tensor:
        rows = []
        data = task.data_shards
        holders = [index] if data is None or index in data.workers else data.workers  # a server has no data shard
        for micro in (job.objective(step).batches(holder)[0] for holder in holders for step in steps):
            with torch.no_grad(), task.around(micro.draw):
                statistics = task.measure_norm_statistics(*model, micro)
            if not statistics:
                return torch.zeros(0)
            names[:] = statistics
            rows.append(torch.cat(list(statistics.values())))
        return torch.stack(rows).mean(0)

    own = worker.ops.each(measure)
    if not names:
        return {}
    parts = (await worker.mesh.measuring().workers.mean(own)).split([buffers[name].shape[-1] for name in names], -1)
    return {name: x.to(buffers[name].dtype) for name, x in zip(names, parts, strict=True)}


class NormRecomputingProgram(ProgramWrapper):
    """Wraps a training program to recompute the final model's batch norm statistics, like SWA's ``update_bn``."""

    def __init__(self, program: Program, job: Job) -> None:
        self._program = program
        self._job = job

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        job = self._job
        model = await self._program.parameters(worker, state)
        if model is None:
            return None
        params = {p.name: job.precision.computing(model[p.name]) for unit in job.task.units for p in unit.params}
        buffers = {name: model[name] for name in job.task.buffers() if name not in params}
        return model | await recompute_norm_statistics(job, self._program.select_final_group(worker), params, buffers)
