"""Whether a scenario is of a size that can be run or planned here, told by its settings before anything is built."""

from __future__ import annotations

from simdist.machine.limits import MICRO_BATCHES, PLANNED_STEPS, TENSORS, check_memory
from simdist.scenario.scenario import Scenario

#: bytes that a step leaves in memory until the run is over, at least: a row of ``steps.parquet`` as Python holds it
_ROW = 1000


def check_size(scenario: Scenario, *, planned: bool = False) -> None:
    """Check the numbers of a scenario against what is known to work, and against this machine's memory.

    What a model needs is a lower bound: its parameters and a gradient once, where each worker runs by itself the
    parameters of every replica, and what a worker's passes keep of its batch. Of users' own models nothing is known.

    Args:
        planned: nothing is allocated or trained.

    Raises:
        InputError: naming the key, what was got and the limit.
    """
    MICRO_BATCHES.check(scenario.accumulate, "accumulate")
    size = scenario.workload.size()
    TENSORS.check(size.tensors, "workload")
    if planned:
        PLANNED_STEPS.check(scenario.steps * scenario.accumulate, "steps")
        return
    check_memory(scenario.steps * _ROW, f"steps {scenario.steps:,}, of which each leaves a record", "fewer steps")
    mesh, engine = scenario.mesh, scenario.engine
    numbers = size.parameters  # drawn here, wherever they go
    if engine.device == "cpu":
        numbers += size.parameters * (mesh.replicas if engine.name == "inline" else 1) + size.batch
    check_memory(
        numbers * scenario.torch_dtype.itemsize,
        f"workload {scenario.workload.name!r} of {size.parameters:,} parameters with {mesh.replicas} replicas",
        "a smaller model or batch, fewer replicas, or `simdist plan`, which needs its shapes only",
    )
