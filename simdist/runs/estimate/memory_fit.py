"""Search for a layout that fits in memory at the same global batch.

Smaller micro-batches and activation checkpointing come first. They leave a worker's state unchanged, so their memory
is estimated without another dry run. If they do not suffice, replicas are merged into more shards or more stages.
Only the layouts that fit are timed.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from simdist.communication.descriptors import StepOps
from simdist.errors import InputError
from simdist.runs.estimate.batch_split import keep_global_batch
from simdist.runs.estimate.core import RunEstimate, SimulatorCache, build_planned_job, plan
from simdist.runs.estimate.memory import CHECKPOINTING_MODES, PeakMemory, estimate_job_memory
from simdist.runs.estimate.model_scenarios import count_plan_steps
from simdist.runs.estimate.one_site import list_sites
from simdist.scenario import Scenario
from simdist.scenario.overrides import override

#: Stages are tried only up to this many workers, because a pipeline's plan simulates each of them.
MAX_PIPELINE_WORKERS = 64


class MemoryFit(NamedTuple):
    """The fastest layout found that fits, or else the one that comes closest.

    Attributes:
        settings: the layout's overrides; empty if the scenario fits as it is.
        plan: its estimate; None if it does not fit.
        needed, available: bytes per worker that the layout reserves, and that its device has.
    """

    settings: dict[str, Any]
    plan: RunEstimate | None
    needed: float
    available: float | None

    def to_dict(self) -> dict[str, Any]:
        """Return the layout as plain data."""
        return {
            "fits": self.plan is not None,
            "settings": self.settings,
            "memory_bytes": self.needed,
            "device_bytes": self.available,
            "step_seconds": self.plan and self.plan.step_seconds,
        }


class _Probe(NamedTuple):
    """What the search needs of a layout's dry run."""

    scenario: Scenario
    memory: PeakMemory
    held: Sequence[Mapping[str, float]]
    ops: Sequence[StepOps]


def fit_memory(estimate: RunEstimate, simulators: SimulatorCache) -> MemoryFit:
    """Return a layout of the same method, workers and global batch that fits in memory, if one is found."""
    if estimate.memory.fits():
        return _describe_plan({}, estimate)
    return _search_layouts(_Probe(estimate.scenario, estimate.memory, estimate.held, estimate.ops), simulators)


def plan_in_memory(scenario: Scenario, simulators: SimulatorCache) -> tuple[RunEstimate, MemoryFit]:
    """Return the estimate in the layout of :func:`fit_memory`, or as configured if none fits, and that search's result.

    Raises:
        InputError: if the scenario cannot be planned.
    """
    probe = _probe_memory(scenario, simulators)
    if probe.memory.fits():
        estimate = plan(scenario, simulators)
        return estimate, _describe_plan({}, estimate)
    fit = _search_layouts(probe, simulators)
    return fit.plan or plan(scenario, simulators), fit


def _search_layouts(probe: _Probe, simulators: SimulatorCache) -> MemoryFit:
    scenario = probe.scenario
    mesh = scenario.mesh
    # With one replica, a method that acts between replicas would no longer be that method.
    merges_all = scenario.schedule.averages_exactly and scenario.compression.replicas is None
    factors = [n for n in range(2, mesh.replicas + merges_all) if mesh.replicas % n == 0]
    # Merging n replicas divides their state by at most n. The largest is always tried, to report what is missing.
    state = sum(probe.memory.held.values())
    factors = [n for n in factors if state / n < (probe.memory.device or 0.0) or n == factors[-1]]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # these would concern settings that the user did not give
        found = [MemoryFit({}, None, probe.memory.reserved(), probe.memory.device)]
        found += _vary_passes(scenario, {}, probe, simulators)
        for axis in ("shards", "stages")[: 1 + (scenario.workers <= MAX_PIPELINE_WORKERS)]:
            if not any(fit.plan and _adds_no_slow_transfers(fit.plan.scenario, scenario) for fit in found):
                found += _merge_replicas(scenario, axis, factors, simulators)
    return min(found, key=rank_fit)


def rank_fit(fit: MemoryFit) -> tuple[bool, float]:
    """Return a sort key: layouts that fit by their time per token, then the others by their excess."""
    return (False, fit.plan.count_days(1)) if fit.plan else (True, fit.needed / (fit.available or 1.0))


def _describe_plan(settings: dict[str, Any], estimate: RunEstimate) -> MemoryFit:
    memory = estimate.memory
    return MemoryFit(settings, estimate if memory.fits() else None, memory.reserved(), memory.device)


def _adds_no_slow_transfers(changed: Scenario, scenario: Scenario) -> bool:
    size = changed.workers // changed.mesh.replicas
    return changed.mesh == scenario.mesh or not any(len(site) % size for site in list_sites(changed))


def _merge_replicas(scenario: Scenario, axis: str, factors: list[int], simulators: SimulatorCache) -> list[MemoryFit]:
    """Return the layouts that enlarge a mesh axis by each of ``factors``, up to the first that fits."""
    mesh, found = scenario.mesh, list[MemoryFit]()
    for factor in factors:
        sizes = {"mesh.replicas": mesh.replicas // factor, f"mesh.{axis}": getattr(mesh, axis) * factor}
        with suppress(InputError):  # the model or method does not support this mesh
            settings = keep_global_batch(scenario, sizes)
            probe = _probe_memory(override(scenario, {**settings, "steps": 1}), simulators)
            found += _vary_passes(scenario, settings, probe, simulators)
        if any(fit.plan for fit in found):
            break
    return found


def _probe_memory(scenario: Scenario, simulators: SimulatorCache) -> _Probe:
    task = simulators.get_task(scenario)
    job, (recording, held, _) = simulators.record(scenario, task)
    _, memory = estimate_job_memory(scenario, simulators.get_footprints(task), job, held, recording.busiest_ops)
    return _Probe(scenario, memory, held, recording.busiest_ops)


def _vary_passes(
    scenario: Scenario, mesh: dict[str, Any], probe: _Probe, simulators: SimulatorCache
) -> Iterator[MemoryFit]:
    """Yield layouts on the mesh of ``probe``, except those that are more restrictive than one that fits."""
    chosen = CHECKPOINTING_MODES.index(scenario.activation_checkpointing)
    fitting: list[tuple[int, bool]] = []
    for batching in _list_batchings(probe.scenario):
        reduces_each = "accumulate_sync" in batching
        limit = min((mode for mode, each in fitting if each <= reduces_each), default=len(CHECKPOINTING_MODES))
        with suppress(InputError):  # the workload or method does not support this layout
            memory = _estimate_memory(probe, batching, simulators) if batching and limit > chosen else probe.memory
            for index, mode in list(enumerate(CHECKPOINTING_MODES))[chosen:limit]:
                if mode not in memory.moments:
                    continue
                settings = {**mesh, **batching, **({"activation_checkpointing": mode} if index > chosen else {})}
                if not memory.fits(mode):
                    yield MemoryFit(settings, None, memory.reserved(mode), memory.device)
                    continue
                fit = _describe_plan(settings, plan(change_plan(scenario, settings), simulators))
                yield fit
                if fit.plan:
                    fitting.append((index, reduces_each))
                    break


def change_plan(scenario: Scenario, settings: dict[str, Any]) -> Scenario:
    """Apply overrides to a planned scenario. Its steps change only if its period does."""
    changed = override(scenario, settings)
    period = count_plan_steps(changed)
    return changed if period == count_plan_steps(scenario) else override(changed, {"steps": period})


def _list_batchings(scenario: Scenario) -> Iterator[dict[str, Any]]:
    """Yield the ways to divide a worker's batch, from the largest micro-batch down, at least halving it each time."""
    size = batch = given if isinstance(given := getattr(scenario.workload, "batch", 1), int) else 1
    while size:
        count = scenario.accumulate * batch // size
        settings = {"workload.batch": size, "accumulate": count} if size < batch else {}
        yield settings
        # Otherwise FSDP keeps unsharded gradients until the last micro-batch.
        if count > 1 and scenario.mesh.shards > 1 and scenario.accumulate_sync == "last":
            yield {**settings, "accumulate_sync": "every"}
        size = next((smaller for smaller in range(size // 2, 0, -1) if batch % smaller == 0), 0)


def _estimate_memory(probe: _Probe, batching: dict[str, Any], simulators: SimulatorCache) -> PeakMemory:
    scenario = override(probe.scenario, batching)
    task = simulators.get_task(scenario)
    job = build_planned_job(scenario, task, network_built=True)
    return estimate_job_memory(scenario, simulators.get_footprints(task), job, probe.held, probe.ops)[1]
