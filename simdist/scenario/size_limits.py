"""Size limits that reject an oversized scenario from its settings alone, before anything is built."""

from __future__ import annotations

from simdist.errors import InputError
from simdist.machine.limits import MICRO_BATCH_LIMIT, PLANNED_STEP_LIMIT, TENSOR_LIMIT, check_memory
from simdist.scenario.scenario import Scenario

#: Lower bound on the bytes that each step keeps in memory: one row of ``steps.parquet`` as Python objects.
_BYTES_PER_STEP = 1000


def check_size(scenario: Scenario, *, planned: bool = False) -> None:
    """Check a scenario's sizes against the supported limits and this machine's memory.

    The memory estimate is a lower bound: the parameters, one gradient (one per replica with the ``inline`` engine), and
    one worker's activations. User-defined models have no size estimate.

    Args:
        planned: whether the scenario is only estimated (``simdist plan``), so that nothing is allocated or trained.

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
    mesh, engine = scenario.mesh, scenario.engine
    elements = size.parameters  # Parameters are initialized on this machine, whatever the device.
    if engine.device == "cpu":
        elements += size.parameters * (mesh.replicas if engine.name == "inline" else 1) + size.batch
    check_memory(
        elements * scenario.torch_dtype.itemsize,
        f"workload {scenario.workload.name!r} of {size.parameters:,} parameters with {mesh.replicas} replicas",
        "a smaller model or batch, fewer replicas, or `simdist plan`, which needs only shapes",
    )
