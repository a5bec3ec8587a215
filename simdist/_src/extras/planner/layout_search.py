"""Search for the fastest layout of a replica's workers, at the same global batch.

The search varies the tensor and expert sizes within a server, and on each such mesh the layouts of
:mod:`simdist._src.extras.planner.pass_layouts`. Replicas and stages stay, because they decide what crosses the slow
links.

The search skips a layout that computes and sends more than another layout that fits. It stops enlarging the tensor
size, the expert size or a pipeline's micro-batch as soon as that gains nothing.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Iterable
from typing import Any

from simdist._src.base.machine.parallel_calls import ForkedCall
from simdist._src.extras.planner.candidates import BASELINE
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.memory import SAFETY_MARGIN
from simdist._src.extras.planner.memory_fit import (
    MemoryFit,
    MemoryProbe,
    PassEstimator,
    Rejections,
    change_plan,
    describe_fit,
    has_room,
    plan_in_memory,
    probe_memory,
    rank_fit,
)
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.pass_layouts import (
    PassLayout,
    bound_blocked_seconds,
    bound_step_seconds,
    get_pass_layout,
    list_all_layouts,
)
from simdist._src.extras.planner.recording_cache import load_or_compute
from simdist._src.extras.planner.step_range import get_server_size
from simdist._src.runs.batch_split import list_worker_speeds
from simdist._src.runs.one_site import measure_site_speed, select_sites
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.combinations import read_setting
from simdist._src.runs.scenario.overrides import override

#: The search keeps these settings if the user has set them. The batch settings also define the global batch.
_OPTIONAL_KEYS = ("mesh.sharding", "mesh.tensor", "mesh.experts", "activation_checkpointing", "accumulate_sync")
#: A layout replaces a simpler one only if it is this much faster. A plan's error is far larger.
MIN_GAIN = 1.02
#: The number of dry runs to cache, because the searches for several methods try the same layouts.
SEARCH_CACHE_SIZE = 32
#: The :func:`_rank_layout` and the overrides of each layout. Unlike plans, these can be sent between processes.
_ScoredLayouts = list[tuple[float, dict[str, Any]]]


class LayoutSearch:
    """The search for the layouts of a model on a cluster, under any number of methods.

    Args:
        given: the dotted keys that the user has set, even if to their defaults.
        site_size: if given, tensor and expert groups must divide it, so that only shards and stages span sites.

    Attributes:
        fixed: the keys that the search leaves as they are in ``scenario``.
        rejections: the layouts that could not be planned.
    """

    def __init__(
        self, scenario: Scenario, given: Collection[str], simulators: SimulatorCache, site_size: int = 0
    ) -> None:
        self._site_size = site_size
        self.fixed = tuple(key for key in _OPTIONAL_KEYS if key in given or _is_changed(scenario, key))
        # The shares of unequal GPUs are whole examples of the batch per worker, which a tensor size would change.
        self._has_shares = any(group.batch_share < 1 for group in scenario.compute.groups)
        self.rejections = Rejections()
        self._simulators = simulators
        self._searched: list[tuple[Scenario, list[MemoryFit]]] = []
        self._started: dict[str, Callable[[], _ScoredLayouts]] = {}

    def plan_fastest(self, scenario: Scenario, max_slowdown: float = math.inf) -> tuple[RunEstimate, MemoryFit]:
        """Return the estimate in the fastest layout, and that layout. If none fits, return :func:`plan_in_memory`.

        Raises:
            InputError: if the scenario cannot be planned.
        """
        for fit in self._rank_once(scenario):
            assert fit.plan is not None
            return fit.plan, fit
        return plan_in_memory(scenario, self._simulators, max_slowdown)

    def start_shared(self, scenario: Scenario) -> None:
        """Start the search that :meth:`plan_shared` will need for a scenario on another core."""
        replica = _select_replica(scenario)
        self._started[repr(replica)] = ForkedCall(lambda: self._score_shared(replica))

    def plan_shared(self, scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        """Like :meth:`plan_fastest`, but order the layouts by AdamW on one replica, so that methods share a search."""
        # If a setting needs the other replicas, or the method rejects the shared layout, it gets a search of its own.
        with self.rejections.record({}):
            replica = _select_replica(scenario)
            wait = self._started.pop(repr(replica), None)
            pending = wait() if wait else self._score_shared(replica)
            has_refitted = False
            while pending:
                _, settings = pending.pop(0)
                changed = change_plan(scenario, settings)
                # A dry run of one step finds most layouts that lack memory, and costs far less than a whole period.
                is_screened = settings and not has_refitted and changed.steps > 1
                probe = probe_memory(override(changed, {"steps": 1}) if is_screened else changed, self._simulators)
                if is_screened and has_room(probe.memory, SAFETY_MARGIN):
                    probe = probe_memory(changed, self._simulators)
                if has_room(probe.memory, SAFETY_MARGIN) if settings else probe.memory.fits():
                    estimate = plan(probe.scenario, self._simulators)
                    return estimate, describe_fit(settings, estimate)
                if not has_refitted:
                    # The method keeps more state than AdamW, so add the smaller layouts that AdamW did not need.
                    has_refitted = True
                    mesh = _describe_mesh(replica, probe.scenario.mesh.tensor, probe.scenario.mesh.experts)
                    pending += _score_layouts(self._time_mesh(replica, mesh, math.inf, probe))
                    pending.sort(key=lambda scored: scored[0])
        return self.plan_fastest(scenario)

    def _score_shared(self, replica: Scenario) -> _ScoredLayouts:
        question = "layouts", self.fixed, self._site_size, self._has_shares
        return load_or_compute(_ScoredLayouts, replica, question, lambda: _score_layouts(self._rank_once(replica)))

    def _rank_once(self, scenario: Scenario) -> list[MemoryFit]:
        known = next((fits for other, fits in self._searched if other == scenario), None)
        if known is None:
            known = self._rank_layouts(scenario)
            self._searched.append((scenario, known))
        return known

    def _rank_layouts(self, scenario: Scenario) -> list[MemoryFit]:
        """Return the layouts that were timed, best first. All but the scenario's own have room to spare in memory."""
        found = []
        memory = probe_memory(scenario, self._simulators).memory
        if memory.fits():
            found.append(describe_fit({}, plan(scenario, self._simulators)))
        if explain_fixed_layout(scenario, memory.known):
            return found
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # warnings would concern settings that the user did not give
            for tensor in self._list_tensor_sizes(scenario):
                before = _find_least_seconds(found)
                found += self._time_expert_sizes(scenario, tensor, before)
                # Each split adds blocking transfers. Stop once a larger size is no faster, unless memory is short.
                is_short_of_memory = all("activation_checkpointing" in fit.settings for fit in found)
                if tensor > 1 and not is_short_of_memory and _find_least_seconds(found) * MIN_GAIN > before:
                    break
        return sorted(found, key=_rank_layout)

    def _list_tensor_sizes(self, scenario: Scenario) -> list[int]:
        if "mesh.tensor" in self.fixed or self._has_shares:
            return [scenario.mesh.tensor]
        return _list_divisors(math.gcd(scenario.mesh.shards, get_server_size(scenario), self._site_size))

    def _list_expert_sizes(self, scenario: Scenario, tensor: int) -> list[int]:
        mesh = scenario.mesh
        params = (param for unit in self._simulators.get_task(scenario).units for param in unit.params)
        if "mesh.experts" in self.fixed or not any(len(param.shape) == 3 for param in params):  # stacked experts
            return [mesh.experts]
        in_server = math.gcd(mesh.shards * mesh.tensor, get_server_size(scenario), self._site_size)
        return _list_divisors(max(1, in_server // tensor))

    def _time_expert_sizes(self, scenario: Scenario, tensor: int, to_beat: float) -> list[MemoryFit]:
        """Return the timed layouts with a tensor size, from the largest expert size down to one past the best.

        With tensor parallelism, which already takes a part of the server, only the largest expert size is tried.
        """
        found: list[MemoryFit] = []
        for experts in reversed(self._list_expert_sizes(scenario, tensor)):
            mesh = _describe_mesh(scenario, tensor, experts)
            before = _find_least_seconds(found)
            with self.rejections.record(mesh):
                found += self._time_mesh(scenario, mesh, min(before, to_beat) / MIN_GAIN)
                if tensor > 1 or (found and _find_least_seconds(found) == before):
                    break
        return found

    def _time_mesh(
        self, scenario: Scenario, mesh: dict[str, Any], limit: float, state: MemoryProbe | None = None
    ) -> list[MemoryFit]:
        """Return the timed layouts on a mesh that have room in memory, given another method's ``state`` if any."""
        probe = probe_memory(override(scenario, {**mesh, "steps": 1}), self._simulators)
        if state is not None:
            probe = probe._replace(held=state.held, ops=state.ops)
        estimator = PassEstimator(scenario, mesh, probe, self._simulators)
        is_pipeline = scenario.mesh.stages > 1
        blocked = bound_blocked_seconds(probe.scenario, probe.ops, self._simulators.get(probe.scenario))
        found: dict[PassLayout, MemoryFit] = {}
        too_slow: list[PassLayout] = []
        max_batch = math.inf
        for layout in list_all_layouts(probe.scenario, self.fixed):
            mode = layout.checkpointing
            rivals = [*too_slow, *(rival for rival in found if rival.sends_no_more(layout))]
            if any(rival.computes_no_more(layout, is_pipeline) for rival in rivals) or mode not in probe.memory.moments:
                continue
            if layout.batch > max_batch or _has_too_many_activations(probe, layout):
                continue
            with self.rejections.record(estimator.describe(layout)):
                changed, job, memory = estimator.estimate_memory(layout)
                least = _find_least_seconds(found.values())
                if blocked + bound_step_seconds(changed, job, mode) >= min(limit, least):
                    too_slow.append(layout)
                    continue
                if not has_room(memory, SAFETY_MARGIN, mode):
                    continue
                if (fit := estimator.plan(layout)).plan:
                    # Once a longer bubble outweighs the faster kernels, still larger micro-batches only lengthen it.
                    if is_pipeline and fit.plan.step_seconds > least and layout.batch > (batch := [*found][-1].batch):
                        max_batch = batch
                    found[layout] = fit
        return list(found.values())


def _has_too_many_activations(probe: MemoryProbe, layout: PassLayout) -> bool:
    """Return whether a micro-batch is too large by its saved activations alone, which spares building its model."""
    memory = probe.memory
    ratio = layout.batch / get_pass_layout(probe.scenario).batch / probe.scenario.mesh.stages
    saved = ratio * memory.peak(layout.checkpointing).activations
    return SAFETY_MARGIN * (sum(memory.held.values()) + saved) > (memory.device or math.inf)


def explain_fixed_layout(scenario: Scenario, knows_activations: bool) -> str | None:
    """Return why other layouts of a scenario cannot be compared, or None if they can."""
    if scenario.compute.profile is not None:
        return "compute.profile holds the times of this one"
    if scenario.compute.smallest.memory_bytes is None:
        return "the device's memory is not known; set compute.memory"
    return None if knows_activations else "the memory of the workload's activations is not known"


def _select_replica(scenario: Scenario) -> Scenario:
    """Return AdamW on the scenario's fastest replica, which has a full batch, with the memory of the smallest GPU."""
    selection = {}
    if scenario.mesh.replicas > 1:
        size = scenario.workers // scenario.mesh.replicas
        replicas = [list(range(first, first + size)) for first in range(0, scenario.workers, size)]
        speeds = list_worker_speeds(scenario)
        selection = select_sites(scenario, [max(replicas, key=lambda workers: measure_site_speed(workers, speeds))])
        for group in selection.get("compute.groups", ()):
            group["memory"] = scenario.compute.smallest.memory_bytes
    return vary_scenario(scenario, {**selection, **BASELINE, "wire.outer": None})


def _describe_mesh(scenario: Scenario, tensor: int, experts: int) -> dict[str, Any]:
    """Return the overrides for these sizes, with the same workers and global batch."""
    mesh = {}
    if tensor != scenario.mesh.tensor:
        mesh["mesh.shards"] = scenario.mesh.shards // tensor
        mesh["mesh.tensor"] = tensor
        mesh["accumulate"] = scenario.accumulate * tensor
    if experts != scenario.mesh.experts:
        mesh["mesh.experts"] = experts
    return mesh


def _list_divisors(number: int) -> list[int]:
    return [size for size in range(1, number + 1) if number % size == 0]


def _is_changed(scenario: Scenario, key: str) -> bool:
    value, default = read_setting(scenario, key)
    return bool(value != default)


def _find_least_seconds(fits: Iterable[MemoryFit]) -> float:
    return min((fit.plan.step_seconds for fit in fits if fit.plan), default=math.inf)


def _score_layouts(fits: Iterable[MemoryFit]) -> _ScoredLayouts:
    return [(_rank_layout(fit), fit.settings) for fit in fits]


def _rank_layout(fit: MemoryFit) -> float:
    """Return the time per token, with a penalty for any change, and a second one for tensor parallelism."""
    _, days = rank_fit(fit)
    return days * MIN_GAIN ** (bool(fit.settings) + ("mesh.tensor" in fit.settings))
