"""Simulated buckets match the payloads and order of PyTorch's DistributedDataParallel.

PyTorch runs in this process as rank 0 of a fake process group, which does not affect what its reducer sends.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.overlap import DDP
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from tests.training.parallelism.real_fsdp import fake_processes, train

HERE = Path(__file__).parent
#: all parameters in units that are called one after the other
CHAINS = ["make_plain", "make_frozen", "make_tied", "make_idle"]
#: sizes in bytes of the first bucket and the others, where units have 220 to 1060
SIZES = [(1, 300), (200, 500), (1000, 1000), (1, 2**20)]


def scenario(file: str, model: str) -> Scenario:
    path = HERE / file
    return Scenario.from_dict(
        {
            "steps": 3,  # DDP fills its buckets anew after the first, and tells all workers so in the second
            "workload": {
                "name": "module",
                "model": f"{path}:{model}",
                "loss": f"{path}:loss",
                "dataset": f"{path}:make_data",
                "batch": 4,
            },
            "mesh": {"replicas": 4},
            "optimizer": {"name": "adamw", "lr": 0.01},
        }
    )


@cache
def built(file: str, model: str) -> Task:
    return build_task(scenario(file, model))


@cache
def recorded(file: str, model: str) -> StepOps:
    chosen = scenario(file, model)
    with build_engine(chosen, build_job(chosen, built(file, model))) as engine:
        return [outcome.ops for outcome in engine.steps(1, chosen.steps)][-1]


def simulated(step: StepOps, sizes: tuple[int, int]) -> list[int]:
    """What is reduced, in order: bytes."""
    tasks = DDP(first_bucket=sizes[0], bucket=sizes[1]).graph(step).tasks
    return [task.payload_bytes for task in tasks if task.collective is not None and not task.is_diagnostic]


def real(file: str, model: str, sizes: tuple[int, int]) -> list[int]:
    chosen = scenario(file, model)
    with fake_processes(chosen.workers):
        steps = train(chosen, ddp=True, buckets=sizes, task=built(file, model)).steps
    return [seen.payload_bytes for seen in steps[-1] if seen.op == "all_reduce"]


@pytest.mark.external
@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("sizes", SIZES, ids=str)
@pytest.mark.parametrize("model", CHAINS)
def test_buckets_are_those_of_ddp(model: str, sizes: tuple[int, int]) -> None:
    """Shared parameters wait for their last use; with an unused one DDP keeps its first buckets, and sends a map."""
    file = "bucketed_model.py"
    expected = real(file, model, sizes)
    assert simulated(recorded(file, model), sizes) == expected
    assert len(expected) > 2 or sizes[1] > 1000


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("sizes", SIZES, ids=str)
@pytest.mark.parametrize("model", ["Net", "Twice"])
def test_a_root_around_all_units_has_its_place_in_the_buckets(model: str, sizes: tuple[int, int]) -> None:
    """Its head's gradients come first, its inlet's last."""
    file = "sharded_model.py"
    assert simulated(recorded(file, model), sizes) == real(file, model, sizes)
