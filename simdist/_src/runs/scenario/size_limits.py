"""Size limits that reject an oversized scenario from its settings alone, before anything is built."""

from __future__ import annotations

import shutil
import tempfile

import torch

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import (
    MICRO_BATCH_LIMIT,
    PLANNED_STEP_LIMIT,
    TENSOR_LIMIT,
    MemoryNeed,
    check_memory,
)
from simdist._src.base.settings.units import format_size
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.runs.scenario.streaming import find_streaming_obstacle

#: Lower bound on the bytes that each step keeps in memory: one row of ``steps.parquet`` as Python objects.
_BYTES_PER_STEP = 1000


def check_size(
    scenario: Scenario, *, planned: bool = False, hosts_workers: bool | None = None, is_local: bool = True
) -> None:
    """Check a scenario's sizes against the supported limits and this machine's memory.

    Args:
        planned: whether the scenario is only estimated (``simdist plan``), so that nothing is allocated or trained.
        hosts_workers: whether workers will train in this process; by default, true unless the engine is ``ray``.
        is_local: whether the run is meant for this machine, whose memory must then hold the model.

    Raises:
        InputError: if a limit is exceeded. The message gives the key, the value and the limit.
    """
    MICRO_BATCH_LIMIT.check(scenario.accumulate, "accumulate")
    size = scenario.workload.size()
    TENSOR_LIMIT.check(size.tensors, "workload")
    if planned:
        PLANNED_STEP_LIMIT.check(scenario.steps, "steps")
        return
    if scenario.losses is not None:
        raise InputError(
            f"losses: got {scenario.losses.file!r}, but training computes its own losses; expected `simdist plan` to "
            "import them, or --set losses=null to train"
        )
    if shares := [group.batch_share for group in scenario.compute.groups if group.batch_share < 1]:
        raise InputError(
            f"compute.groups: got batch_share {shares[0]:g}, which only `simdist plan` supports; expected 1, since "
            "every worker trains on a whole batch"
        )
    if scenario.mesh.experts > 1:
        raise InputError(
            f"mesh.experts: got {scenario.mesh.experts}, but scenarios do not train with expert parallelism; expected "
            "1, or `simdist plan` for its bytes, time and memory, or `simdist launch` for a script that routes tokens"
        )
    if scenario.mesh.tensor > 1:
        raise InputError(
            f"mesh.tensor: got {scenario.mesh.tensor}, but scenarios do not train with tensor parallelism; expected 1, "
            "or `simdist plan` for its bytes, time and memory, or `simdist launch` for a script that uses DTensor"
        )
    check_memory(
        scenario.steps * _BYTES_PER_STEP,
        f"steps {scenario.steps:,}, each of which keeps a record in memory",
        "fewer steps",
    )
    if not is_local:
        return
    model = size.parameters * scenario.torch_dtype.itemsize
    need = MemoryNeed(model)
    # The actors of the ``ray`` engine are checked together, once they have their nodes.
    if scenario.engine.name != "ray" and hosts_workers is not False:
        need = estimate_memory(scenario, scenario.workers)
    elif find_streaming_obstacle(scenario) is None and model < shutil.disk_usage(tempfile.gettempdir()).free:
        return  # a streamed model is whole only in temporary files
    check_process_memory(scenario, size.parameters, need)


def check_process_memory(scenario: Scenario, parameters: int, need: MemoryNeed) -> None:
    """Raise InputError if this machine or its GPU has less memory than the scenario is known to ``need``."""
    what = f"workload {scenario.workload.name!r} of {parameters:,} parameters with {scenario.mesh.replicas} replicas"
    instead = "a smaller model or batch, fewer replicas, or `simdist plan`, which needs only shapes"
    check_memory(need.host, what, instead)
    if need.gpu and torch.cuda.is_available() and need.gpu > (has := torch.cuda.get_device_properties().total_memory):
        raise InputError(
            f"got {what}: this needs at least {format_size(need.gpu)} on the GPU, which has {format_size(has)}; "
            f"expected {instead}"
        )


def estimate_memory(scenario: Scenario, workers: int) -> MemoryNeed:
    """Return lower bounds on the memory of a process that trains this many of the scenario's workers.

    They count the initial parameters, one further copy per whole replica (one in all if workers are stacked), and one
    worker's activations. User-defined models have no size estimate.
    """
    size = scenario.workload.size()
    itemsize = scenario.torch_dtype.itemsize
    copies = 1 if scenario.engine.stacked else max(1, workers * scenario.mesh.replicas // scenario.workers)
    initial = size.parameters * itemsize  # Parameters are initialized on the host, whatever the device.
    training = (size.parameters * copies + size.batch) * itemsize
    if scenario.engine.device == "cpu":
        return MemoryNeed(initial + training)
    return MemoryNeed(initial, training - scenario.workload.count_unfused_elements() * itemsize)
