"""An estimate of the wall time and the memory with which one real GPU emulates all workers of a run.

Both come from plans of plain training on that GPU. Validation, compilation and the work of codecs are not counted.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from simdist._src.base.errors import InputError, suggest
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.extras.planner.dry_runs import SimulatorCache
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

#: The emulator's step on one GPU, over the planned step of a plain compiled loop on the same global batch.
#: It is assumed, not measured.
EMULATION_SLOWDOWN = 1.3
#: The settings that a plain loop shares with the run.
_LOOP_KEYS = ("workload", "optimizer", "dtype", "precision", "activation_checkpointing")


class GpuCost(NamedTuple):
    """What a run needs of the GPU that trains it.

    Attributes:
        step_seconds: the wall time of a step of all workers.
        memory_bytes: the least memory in which it trains, which is with one example per pass.
    """

    step_seconds: float
    memory_bytes: float


def get_gpu_memory(gpu: str) -> float:
    """Return the bytes of a GPU preset's memory. Raise InputError if ``gpu`` is not such a preset."""
    sizes = {
        name: size for name in devices.names() if devices.get(name).kernels and (size := devices.get(name).memory_bytes)
    }
    if gpu not in sizes:
        raise InputError(f"--gpu: got {gpu!r}; expected one of {', '.join(sizes)}.{suggest(gpu.lower(), sizes)}")
    return sizes[gpu]


def estimate_gpu_cost(scenario: Scenario, gpu: str, simulators: SimulatorCache) -> GpuCost:
    """Estimate a run's cost on the GPU preset ``gpu``, whichever device the scenario simulates.

    Raises:
        InputError: if the model or the method cannot be planned from shapes.
    """
    replicas = scenario.mesh.replicas - scenario.schedule.server_replicas
    # Replicas with their own weights can share no pass.
    loops = replicas if scenario.schedule.differs else 1
    micro_batches = round(count_micro_batches(scenario) / loops)
    batch = getattr(scenario.workload, "batch", None)
    has_batch = isinstance(batch, int)
    joined = {"workload.batch": batch * micro_batches} if isinstance(batch, int) else {"accumulate": micro_batches}
    seconds = loops * _plan_plain_loop(scenario, gpu, joined, simulators).step_seconds

    memory = _plan_plain_loop(scenario, gpu, {"workload.batch": 1} if has_batch else {}, simulators).memory
    moments = memory.moments[memory.chosen]
    # Each replica has its gradients and its optimizer's temporaries, but they take turns with the activations.
    shared = [0.0 if moment.what == "optimizer" else moment.activations + moment.working for moment in moments]
    transient = max(once + replicas * (moment.total - once) for moment, once in zip(moments, shared, strict=True))
    if scenario.schedule.timeless:
        first_step = scenario.model_copy(update={"steps": 1})
        held = simulators.record(first_step, simulators.get_task(first_step))[1].held
        state = sum(sum(memory.values()) for memory in held) * scenario.workers / len(held)
    else:  # it has no dry run
        state = scenario.mesh.replicas * sum(memory.held.values())
    return GpuCost(EMULATION_SLOWDOWN * seconds, state + transient)


def _plan_plain_loop(scenario: Scenario, gpu: str, batch: dict[str, Any], simulators: SimulatorCache) -> RunEstimate:
    """Return the plan of one step of the scenario's model and optimizer on a single GPU."""
    settings = {key: getattr(scenario, key) for key in _LOOP_KEYS}
    loop = Scenario.from_dict({**settings, "steps": 1, "compute": {"device": gpu, "software": "fused"}})
    return plan(override(loop, batch), simulators)
