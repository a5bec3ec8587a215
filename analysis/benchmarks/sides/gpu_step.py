"""Time one row of the GPU benchmark, in simdist or in the plain loop.

Usage: ``python -m analysis.benchmarks.sides.gpu_step simdist|plain DEVICE MODEL METHOD REPLICAS SHARDS ACTORS``

:func:`measure_simdist` and :func:`measure_plain` can also be called for many rows in one process, which saves the
imports and reuses compiled code. Only their memory on a CPU needs a fresh process.
"""

from __future__ import annotations

import gc
import math
import sys
import tempfile
import time
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import simdist
from analysis.benchmarks.gpu_rows import METHODS, MODELS, ROUND, Row
from analysis.benchmarks.sides.compiled_loop import PlainLoop
from analysis.benchmarks.sides.report import peak_rss_bytes, report
from analysis.benchmarks.sides.work import batches
from simdist._src.models.decoder import Decoder

#: Untimed steps before and after the timed round. A run records a step only when later ones have been launched.
MARGIN = 6
#: Steps whose losses are compared. Later, the rounding errors of bfloat16 have grown.
COMPARED = 3
CPU = torch.device("cpu")


def make_workload(model: str, workers: int = 1) -> Decoder:
    shape: dict[str, Any] = MODELS[model]._asdict()
    batch = max(1, shape.pop("sequences") // workers)
    del shape["micro"]
    return Decoder(**shape, batch=batch, validation_batches=1, repeat=True)


def make_scenario(row: Row, device: str, engine: Mapping[str, Any] = {}) -> simdist.Scenario:
    """Return the scenario of a row. ``engine`` overrides the settings of its engine."""
    is_gpu = device == "cuda"
    actors = {"name": "ray", "actors": row.actors} if row.actors else {}
    # By default, so short a run is not compiled on a GPU, and a CPU may not stack the workers as a GPU does.
    chosen = {"compile": True} if is_gpu else {"block" if row.actors else "name": "stacked"}
    return simdist.Scenario.from_dict(
        {
            "steps": MARGIN + ROUND + MARGIN,
            "workload": make_workload(row.model, row.workers),
            "mesh": {"replicas": row.replicas, "shards": row.shards},
            "precision": {"param_dtype": "bfloat16" if is_gpu else None},
            "evaluation": {"every": 0},
            "engine": {"device": device, **chosen, **actors, **engine},
            **METHODS[row.method],
        }
    )


def count_replica_bytes(row: Row) -> int:
    """Return the bytes of the replicas' own state that the plain loop lacks: their error-feedback residuals."""
    workload = make_workload(row.model)
    if row.is_local:
        return 4 * row.replicas * workload.size().parameters
    hidden = workload.depth * sum(math.prod(spec.shape) for spec in workload.block_specs("") if spec.role == "matrix")
    return 4 * (row.replicas - 1) * hidden if "rank_fraction" in METHODS[row.method]["optimizer"] else 0


def reset_memory(device: str) -> int:
    """Start a measurement of GPU memory, and return the bytes that earlier ones have left allocated."""
    if device != "cuda" or not torch.cuda.is_initialized():
        return 0
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return torch.cuda.memory_allocated()


def measure_simdist(row: Row, device: str = "cuda", engine: Mapping[str, Any] = {}) -> dict[str, Any]:
    """Run a row, and return its mean step in seconds, its peak memory in bytes and its first losses."""
    before = 0 if row.actors else reset_memory(device)
    with tempfile.TemporaryDirectory() as scratch:
        run = simdist.run(make_scenario(row, device, engine), Path(scratch) / "run", progress=False)
        wall, losses, summary = list(run.steps["wall_seconds"]), list(run.steps["train_loss"]), run.summary
    return {
        "mean_step_seconds": (wall[MARGIN + ROUND - 1] - wall[MARGIN - 1]) / ROUND,
        "peak_bytes": summary["peak_gpu_bytes" if device == "cuda" else "peak_rss_bytes"] - before,
        "replica_bytes": count_replica_bytes(row),
        "losses": losses[:COMPARED],
        "engine": summary["engine"],
    }


@lru_cache(maxsize=1)
def draw_weights(model: str) -> dict[str, Tensor]:
    """Return the initial weights of a run on the CPU. Drawing them takes longer than all steps."""
    return make_workload(model).build(0, torch.float32, CPU).initial()


def measure_plain(row: Row, device: str = "cuda") -> dict[str, Any]:
    """Like :func:`measure_simdist`, for the plain loop. A local-step method has a loop per replica, and no merges."""
    before, model = reset_memory(device), MODELS[row.model]
    workload = make_workload(row.model, row.workers)
    task = workload.build(0, torch.float32, CPU)
    assert task.sampler is not None
    task.sampler.start_run(range(row.workers), MARGIN + ROUND + MARGIN, workload.sampling)
    data = [torch.cat(step).to(device) for step in batches(task, row.workers, MARGIN + ROUND)]
    initial = {name: x.to(device) for name, x in draw_weights(row.model).items()}
    optimizer, count = METHODS[row.method]["optimizer"], row.replicas if row.is_local else 1
    loops = [PlainLoop(initial, model.heads, model.context, optimizer) for _ in range(count)]
    del initial

    def train(steps: list[Tensor]) -> list[float]:
        losses = [
            loop.step(tokens, model.micro)
            for step in steps
            for loop, tokens in zip(loops, step.chunk(len(loops)), strict=True)
        ]
        return torch.stack(losses).view(len(steps), -1).mean(1).tolist()  # waits for the last update

    losses = train(data[:MARGIN])
    began = time.perf_counter()
    train(data[MARGIN:])
    return {
        "mean_step_seconds": (time.perf_counter() - began) / ROUND,
        "peak_bytes": torch.cuda.max_memory_allocated() - before if device == "cuda" else peak_rss_bytes(),
        "replica_bytes": 0,
        "losses": losses[:COMPARED],
    }


if __name__ == "__main__":
    owner, device, model, method, *mesh = sys.argv[1:]
    measure = {"simdist": measure_simdist, "plain": measure_plain}[owner]
    report(**measure(Row(model, method, *map(int, mesh)), device))
