"""Settings that save device memory in any layout: a chunked loss, a fused optimizer, and outer state in host memory."""

from __future__ import annotations

from typing import Any

from simdist._src.base.settings.units import format_size
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, build_planned_job
from simdist._src.extras.planner.memory import estimate_job_memory, resolve_frozen_dtype
from simdist._src.models.transformers import Transformers
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

#: The number of chunks that a search tries, which leaves about 3 % of the logits in memory.
LOSS_CHUNKS = 32
#: How each setting saves memory.
_SAVED = {
    "compute.loss_chunks": "a chunked loss never holds the whole logits",
    "compute.fused_optimizer": "a fused optimizer needs no temporary copy of its parameters",
    "schedule.offload": "the outer state can stay in host memory",
}
#: A note names a saving of at least this fraction of the reserved memory.
_MIN_SAVING = 0.05


def list_savings(scenario: Scenario) -> dict[str, Any]:
    """Return the overrides that turn on the savings which a scenario can use and does not."""
    savings: dict[str, Any] = {}
    if scenario.compute.loss_chunks == 1:
        savings["compute.loss_chunks"] = LOSS_CHUNKS
    if not scenario.compute.fused_optimizer:
        savings["compute.fused_optimizer"] = True
    if not getattr(scenario.schedule, "offload", True):
        savings["schedule.offload"] = True
    return savings


def estimate_reserved_bytes(estimate: RunEstimate, savings: dict[str, Any], simulators: SimulatorCache) -> float:
    """Return the memory that a worker reserves if ``savings`` are set otherwise, without another dry run."""
    scenario = override(estimate.scenario, savings)
    task = simulators.get_task(scenario)
    job = build_planned_job(scenario, task, network_built=True)
    _, memory = estimate_job_memory(scenario, simulators.get_footprints(task), job, estimate.held, estimate._all_ops)
    return memory.reserved()


def list_memory_notes(estimate: RunEstimate) -> list[str]:
    """Return what a plan assumes about its memory and, if that does not fit, what each saving would free."""
    scenario = estimate.scenario
    memory = estimate.memory
    notes = []
    if memory.offloaded:
        notes.append(f"each worker keeps {format_size(memory.offloaded, digits=3)} of outer state in host memory")
    if memory.has_narrow_frozen_weights:
        dtype = str(resolve_frozen_dtype(scenario)).removeprefix("torch.")
        notes.append(f"frozen weights are counted in {dtype}, since the checkpoint's dtype is no wider")
    elif _lacks_checkpoint_dtype(scenario):
        notes.append(
            "the model's config.json names no dtype, so its frozen weights are counted like trained ones; "
            'if its checkpoint has 16 bits, add "dtype": "bfloat16" to that file'
        )
    if memory.fits():
        return notes
    simulators = SimulatorCache()
    for key, value in list_savings(scenario).items():
        saved = memory.reserved() - estimate_reserved_bytes(estimate, {key: value}, simulators)
        if saved >= _MIN_SAVING * memory.reserved():
            size = format_size(saved, digits=3)
            notes.append(f"{key}={str(value).lower()} would save {size} per GPU: {_SAVED[key]}")
    return notes


def _lacks_checkpoint_dtype(scenario: Scenario) -> bool:
    workload = scenario.workload
    if not isinstance(workload, Transformers) or workload.lora is None:
        return False
    return getattr(workload.load_config(), "dtype", None) is None
