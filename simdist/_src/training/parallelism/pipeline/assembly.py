"""Assembly of the whole model from its stages, for evaluation and saving. It costs no bytes or simulated time."""

from __future__ import annotations

from math import prod

import torch
import torch.nn.functional as F

from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.worker.program import Worker


async def assemble_params(worker: Worker, stage: StageTask, params: Values) -> Values:
    """Return the full parameters of all stages, given this stage's, which must share one dtype."""
    shapes = [{p.name: p.shape for unit in other.units for p in unit.params} for other in stage.split.stages]
    sizes = [[prod(shape) for shape in by_name.values()] for by_name in shapes]
    own = torch.cat([params[name].flatten() for name in shapes[stage.index]])
    padded = F.pad(own, (0, max(map(sum, sizes)) - len(own)))
    rows = await worker.mesh.measuring().stages.all_gather(padded[None], -2)
    whole: Values = {}
    for row, by_name, numels in zip(rows, shapes, sizes, strict=True):
        whole |= {
            name: x.view(by_name[name]) for name, x in zip(by_name, row[: sum(numels)].split(numels), strict=True)
        }
    return {param.name: whole[param.name] for unit in stage.split.whole.units for param in unit.params} | whole


async def assemble_buffers(worker: Worker, stage: StageTask, buffers: Values) -> Values:
    """Return the buffers that training updates in any stage, given this stage's."""
    whole = stage.split.whole.buffers()
    stages = worker.mesh.measuring().stages
    for other in stage.split.stages:
        for name in sorted(whole.keys() & other.model.buffers):
            whole[name] = await stages.broadcast(buffers.get(name, whole[name]), other.index)
    return whole
