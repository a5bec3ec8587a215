"""Runs of the teacher workload with the same global batch on every mesh, for optimizers that need a whole model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from tests.engines.events import trained as trained_apart

BATCH, STEPS = 12, 4
#: DDP, FSDP with uneven shards, and HSDP.
MESHES = [({"replicas": 3}, "stacked"), ({"shards": 4}, "inline"), ({"replicas": 2, "shards": 3}, "stacked")]
on_every_mesh = pytest.mark.parametrize(("mesh", "engine"), MESHES, ids=["ddp", "fsdp", "hsdp"])


class Run(NamedTuple):
    params: dict[str, Tensor]
    #: The first step's operations, in a lockstep run.
    collectives: list[CollectiveOp]
    computations: list[ComputeOp]


def make_scenario(optimizer: Any, mesh: dict[str, int] | None = None, engine: str = "inline", **more: Any) -> Scenario:
    mesh = mesh or {}
    batch = BATCH // (mesh.get("replicas", 1) * mesh.get("shards", 1))
    workload = {"name": "teacher", "rows": 10, "columns": 7, "matrices": 3, "batch": batch}
    settings = {"steps": STEPS, "dtype": "float64", "workload": workload, "mesh": mesh, "engine": {"name": engine}}
    return Scenario.from_dict({**settings, "optimizer": optimizer, **more})


def run(scenario: Scenario) -> Run:
    if not scenario.lockstep:
        return Run(trained_apart(scenario).params, [], [])
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        first, *_ = engine.steps(1, STEPS)
        params = engine.parameters()
    ops = [op for wave in first.ops for op in wave]
    collectives = [op for op in ops if isinstance(op, CollectiveOp)]
    return Run(params, collectives, [op for op in ops if isinstance(op, ComputeOp)])


def run_params(optimizer: Any, mesh: dict[str, int] | None = None, engine: str = "inline", **more: Any) -> Any:
    return run(make_scenario(optimizer, mesh, engine, **more)).params


def make_problem() -> tuple[dict[str, Tensor], Callable[[dict[str, Tensor], int], dict[str, Tensor]]]:
    """Return the initial parameters, and the gradient of the global batch by parameters and zero-based step."""
    task = build_task(make_scenario({"name": "sgd", "lr": 0.1}))
    return task.initial(), lambda params, step: torch.func.grad(task.loss)(params, task.batch(0, step + 1))


def assert_same(got: Any, expected: Any, tolerance: float = 1e-10) -> None:
    torch.testing.assert_close(got, expected, rtol=0, atol=tolerance)
