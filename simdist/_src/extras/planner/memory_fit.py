"""Search for a layout that fits in memory at the same global batch.

Smaller micro-batches and activation checkpointing come first. They leave a worker's state unchanged, so their memory
is estimated without another dry run. If they do not suffice, replicas are merged into more shards or more stages within
a site. Then the same is tried with :mod:`simdist._src.extras.planner.memory_savings`, and only then across the slow
links. Only the layouts that fit are timed.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from operator import attrgetter
from typing import Any, NamedTuple

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, build_planned_job, estimate_step_seconds, plan
from simdist._src.extras.planner.memory import PeakMemory, estimate_job_memory
from simdist._src.extras.planner.memory_savings import estimate_reserved_bytes, list_savings
from simdist._src.extras.planner.model_scenarios import count_schedule_steps, use_default_steps
from simdist._src.extras.planner.pass_layouts import PassLayout, get_pass_layout, list_smaller_layouts
from simdist._src.runs.batch_split import keep_global_batch
from simdist._src.runs.one_site import list_sites
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.schedules import Job

#: Stages are tried only up to this many workers, because a pipeline's plan simulates each of them.
MAX_PIPELINE_WORKERS = 64
#: A layout across the slow links is not offered if it takes this many times as long as one with enough memory.
MAX_SLOWDOWN = 100


class Rejections:
    """The layouts of a search that the model or method does not support.

    Attributes:
        reasons: each error's message, with the overrides of the first layout that raised it.
    """

    def __init__(self) -> None:
        self.reasons: dict[str, dict[str, Any]] = {}

    @contextmanager
    def record(self, settings: dict[str, Any]) -> Iterator[None]:
        """Catch the InputError of trying the layout ``settings``."""
        try:
            yield
        except InputError as error:
            self.reasons.setdefault(str(error), settings)


class MemoryFit(NamedTuple):
    """The fastest layout found that fits, or else the one that comes closest.

    Attributes:
        settings: the layout's overrides; empty if the scenario fits as it is.
        plan: its estimate; None if it does not fit.
        needed, available: bytes per worker that the layout reserves, and that its device has.
        rejected: see :attr:`Rejections.reasons`.
    """

    settings: dict[str, Any]
    plan: RunEstimate | None
    needed: float
    available: float | None
    rejected: Mapping[str, dict[str, Any]] = {}

    def to_dict(self) -> dict[str, Any]:
        """Return the layout as plain data."""
        return {
            "fits": self.plan is not None,
            "settings": self.settings,
            "memory_bytes": self.needed,
            "device_bytes": self.available,
            "step_seconds": self.plan and self.plan.step_seconds,
        }


class MemoryProbe(NamedTuple):
    """A layout's scenario, memory estimate, persistent bytes and operations, from an untimed dry run."""

    scenario: Scenario
    memory: PeakMemory
    held: Sequence[Mapping[str, float]]
    ops: Sequence[StepOps]


def fit_memory(estimate: RunEstimate, simulators: SimulatorCache) -> MemoryFit:
    """Return a layout of the same method, workers and global batch that fits in memory, if one is found."""
    if estimate.memory.fits():
        return describe_fit({}, estimate)
    probe = MemoryProbe(estimate.scenario, estimate.memory, estimate.held, estimate._all_ops)
    return _search_layouts(probe, simulators, MAX_SLOWDOWN)


def plan_in_memory(
    scenario: Scenario, simulators: SimulatorCache, max_slowdown: float = math.inf
) -> tuple[RunEstimate, MemoryFit]:
    """Return the estimate in the layout of :func:`fit_memory`, or as configured if none fits, and that search's result.

    Args:
        max_slowdown: replaces :data:`MAX_SLOWDOWN`. A ranking has no limit, which would be strictest for its fastest
            methods.

    Raises:
        InputError: if the scenario cannot be planned.
    """
    probe = probe_memory(scenario, simulators)
    if probe.memory.fits():
        estimate = plan(scenario, simulators)
        return estimate, describe_fit({}, estimate)
    fit = _search_layouts(probe, simulators, max_slowdown)
    return fit.plan or plan(scenario, simulators), fit


def _search_layouts(probe: MemoryProbe, simulators: SimulatorCache, max_slowdown: float) -> MemoryFit:
    scenario = probe.scenario
    savings = list_savings(scenario)
    axes = ["shards", "stages"] if scenario.workers <= MAX_PIPELINE_WORKERS else ["shards"]
    rejections = Rejections()
    found = [MemoryFit({}, None, probe.memory.reserved(), probe.memory.device)]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # warnings would concern settings that the user did not give
        for settings in [{}, savings] if savings else [{}]:
            saving = _change_savings(probe, settings, simulators)
            found += _try_smaller_layouts(scenario, settings, saving, simulators, rejections)
            within, across = _list_merge_factors(saving)
            for axis in axes:
                if not any(fit.plan for fit in found):
                    found += _merge_replicas(scenario, settings, axis, within, simulators, rejections)
            if any(fit.plan for fit in found):
                break
        else:
            splits = []
            for axis in axes:
                splits += _merge_replicas(scenario, settings, axis, across, simulators, rejections)
            found += _drop_slow_splits(splits, scenario, max_slowdown, simulators, rejections)
        best = _drop_needless_savings(min(found, key=rank_fit), scenario, simulators)
    return best._replace(rejected=rejections.reasons)


def _list_merge_factors(probe: MemoryProbe) -> tuple[list[int], list[int]]:
    """Return the numbers of replicas that may be merged into one: those that stay within a site, and the others."""
    scenario = probe.scenario
    replicas = scenario.mesh.replicas
    # With one replica, a method that acts between replicas would no longer be that method.
    merges_all = scenario.schedule.averages_exactly and scenario.compression.replicas is None
    factors = [n for n in range(2, replicas + merges_all) if replicas % n == 0]
    # Merging n replicas divides their state by at most n. The largest n is always tried, to report the shortfall.
    state = sum(probe.memory.held.values())
    factors = [n for n in factors if state / n < (probe.memory.device or 0.0) or n == factors[-1]]
    site_size = math.gcd(*map(len, list_sites(scenario)))
    within = [n for n in factors if site_size % (n * scenario.workers // replicas) == 0]
    return within, [n for n in factors if n not in within]


def _change_savings(probe: MemoryProbe, savings: dict[str, Any], simulators: SimulatorCache) -> MemoryProbe:
    if not savings:
        return probe
    scenario = override(probe.scenario, savings)
    *_, memory = _estimate_memory(probe._replace(scenario=scenario), simulators, get_pass_layout(scenario))
    return probe._replace(scenario=scenario, memory=memory)


def _drop_slow_splits(
    splits: list[MemoryFit], scenario: Scenario, limit: float, simulators: SimulatorCache, rejections: Rejections
) -> list[MemoryFit]:
    """Return the layouts across sites, or none if all that fit take over ``limit`` times as long as ``scenario``."""
    best = min(splits, key=rank_fit, default=None)
    if best is None or best.plan is None or limit == math.inf:
        return splits
    if best.plan.step_seconds <= limit * estimate_step_seconds(scenario, simulators):
        return splits
    reason = f"it fits by splitting a replica across sites, but takes over {limit:g} times as long"
    rejections.reasons[reason] = best.settings
    return []


def _drop_needless_savings(fit: MemoryFit, scenario: Scenario, simulators: SimulatorCache) -> MemoryFit:
    """Return the same layout without the savings that it does not need, since each asks for other training code."""
    if fit.plan is None or fit.available is None:
        return fit
    dropped: dict[str, Any] = {}
    for key in reversed(list_savings(scenario)):  # only offloading costs time, so it goes first
        without = {**dropped, key: attrgetter(key)(scenario)}
        if key in fit.settings and estimate_reserved_bytes(fit.plan, without, simulators) <= fit.available:
            dropped = without
    if not dropped:
        return fit
    settings = {key: value for key, value in fit.settings.items() if key not in dropped}
    return describe_fit(settings, plan(change_plan(scenario, settings), simulators))


def rank_fit(fit: MemoryFit) -> tuple[bool, float]:
    """Return a sort key: layouts that fit by their time per token, then the others by their memory overrun."""
    return (False, fit.plan.count_days(1)) if fit.plan else (True, fit.needed / (fit.available or 1.0))


def describe_fit(settings: dict[str, Any], estimate: RunEstimate) -> MemoryFit:
    """Return the result for an estimate in the layout that ``settings`` give."""
    memory = estimate.memory
    return MemoryFit(settings, estimate if memory.fits() else None, memory.reserved(), memory.device)


def _merge_replicas(
    scenario: Scenario,
    savings: dict[str, Any],
    axis: str,
    factors: list[int],
    simulators: SimulatorCache,
    rejections: Rejections,
) -> list[MemoryFit]:
    """Return the layouts that enlarge a mesh axis by each of ``factors``, up to the first that fits."""
    mesh = scenario.mesh
    found = list[MemoryFit]()
    for factor in factors:
        sizes = {"mesh.replicas": mesh.replicas // factor, f"mesh.{axis}": getattr(mesh, axis) * factor}
        with rejections.record(sizes):
            settings = {**keep_global_batch(scenario, sizes), **savings}
            probe = probe_memory(override(scenario, {**settings, "steps": 1}), simulators)
            found += _try_smaller_layouts(scenario, settings, probe, simulators, rejections)
        if any(fit.plan for fit in found):
            break
    return found


def probe_memory(scenario: Scenario, simulators: SimulatorCache) -> MemoryProbe:
    """Record a scenario and estimate its memory, without timing it."""
    task = simulators.get_task(scenario)
    job, estimates = simulators.record(scenario, task)
    ops = estimates.all_ops
    _, memory = estimate_job_memory(scenario, simulators.get_footprints(task), job, estimates.held, ops)
    return MemoryProbe(scenario, memory, estimates.held, ops)


class PassEstimator:
    """The memory of other micro-batches, checkpointing modes and shardings on one mesh, without another dry run.

    Args:
        mesh: the overrides of ``scenario`` that ``probe`` has.
    """

    def __init__(
        self, scenario: Scenario, mesh: dict[str, Any], probe: MemoryProbe, simulators: SimulatorCache
    ) -> None:
        self._scenario = scenario
        self._mesh = mesh
        self._probe = probe
        self._simulators = simulators
        self._estimate = cache(partial(_estimate_memory, probe, simulators))

    def describe(self, layout: PassLayout) -> dict[str, Any]:
        """Return the overrides of the scenario that give a layout."""
        return {**self._mesh, **layout.describe(self._probe.scenario)}

    def estimate_memory(self, layout: PassLayout) -> tuple[Scenario, Job, PeakMemory]:
        """Return the scenario, job and memory of a layout. The memory covers every checkpointing mode."""
        return self._estimate(layout._replace(checkpointing=self._scenario.activation_checkpointing))

    def plan(self, layout: PassLayout) -> MemoryFit:
        """Time a layout."""
        settings = self.describe(layout)
        return describe_fit(settings, plan(change_plan(self._scenario, settings), self._simulators))


def _try_smaller_layouts(
    scenario: Scenario, mesh: dict[str, Any], probe: MemoryProbe, simulators: SimulatorCache, rejections: Rejections
) -> Iterator[MemoryFit]:
    """Yield the smaller layouts on the mesh of ``probe``, except those that are slower than one that fits."""
    estimator = PassEstimator(scenario, mesh, probe, simulators)
    fitting: list[PassLayout] = []
    for layout in list_smaller_layouts(probe.scenario):
        mode = layout.checkpointing
        is_slower = any(rival.sends_no_more(layout) and rival.computes_no_more(layout, False) for rival in fitting)
        if is_slower or mode not in probe.memory.moments:
            continue
        with rejections.record(estimator.describe(layout)):
            *_, memory = estimator.estimate_memory(layout)
            fit = MemoryFit(estimator.describe(layout), None, memory.reserved(mode), memory.device)
            if memory.fits(mode):
                fit = estimator.plan(layout)
            if fit.plan:
                fitting.append(layout)
            yield fit


def has_room(memory: PeakMemory, margin: float, mode: Checkpointing | None = None) -> bool:
    """Return whether the device has ``margin`` times the reserved memory, or its size is unknown."""
    return not memory.device or margin * memory.reserved(mode) <= memory.device


def change_plan(scenario: Scenario, settings: dict[str, Any]) -> Scenario:
    """Apply overrides to a planned scenario. Its steps change only if its period does."""
    changed = override(scenario, settings)
    return changed if count_schedule_steps(changed) == count_schedule_steps(scenario) else use_default_steps(changed)


def _estimate_memory(
    probe: MemoryProbe, simulators: SimulatorCache, layout: PassLayout
) -> tuple[Scenario, Job, PeakMemory]:
    """Return the scenario of ``probe`` in another layout, with its job and memory, without another dry run."""
    scenario = override(probe.scenario, layout.describe(probe.scenario))
    task = simulators.get_task(scenario)
    examples = simulators.get_task(probe.scenario).counted[0] * probe.scenario.accumulate
    if task.counted[0] * scenario.accumulate != examples:
        raise InputError(f"workload.batch: got {layout.batch}, which the inputs ignore; expected the model's own batch")
    job = build_planned_job(scenario, task, network_built=True)
    _, memory = estimate_job_memory(scenario, simulators.get_footprints(task), job, probe.held, probe.ops)
    return scenario, job, memory
