"""Search for the fastest layout of a replica's workers, at the same global batch.

The search varies the tensor and expert sizes within a server, and on each such mesh the layouts of
:mod:`simdist.runs.estimate.pass_layouts`. Replicas and stages stay, because they decide what crosses the slow links.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from simdist.errors import InputError
from simdist.runs.estimate.candidates import BASELINE
from simdist.runs.estimate.core import RunEstimate, SimulatorCache, plan
from simdist.runs.estimate.memory import SAFETY_MARGIN
from simdist.runs.estimate.memory_fit import (
    MemoryFit,
    change_plan,
    describe_fit,
    has_room,
    plan_in_memory,
    probe_memory,
    rank_fit,
    vary_passes,
)
from simdist.runs.estimate.model_scenarios import vary_scenario
from simdist.runs.estimate.one_site import select_sites
from simdist.runs.estimate.pass_layouts import list_all_layouts
from simdist.runs.estimate.step_range import get_server_size
from simdist.scenario import Scenario
from simdist.scenario.combinations import read_setting
from simdist.scenario.overrides import override

#: The search keeps these settings if the user has set them. The batch settings also define the global batch.
_OPTIONAL_KEYS = ("mesh.sharding", "mesh.tensor", "mesh.experts", "activation_checkpointing", "accumulate_sync")
#: A layout replaces a simpler one only if it is this much faster. Less is far within the error of a plan.
MIN_GAIN = 1.02


class LayoutSearch:
    """The search for the layouts of a model on a cluster, under any number of methods.

    Args:
        given: the dotted keys that the user has set, even if to their defaults.

    Attributes:
        fixed: the keys that the search leaves as they are in ``scenario``.
    """

    def __init__(self, scenario: Scenario, given: Collection[str], simulators: SimulatorCache) -> None:
        self.fixed = tuple(key for key in _OPTIONAL_KEYS if key in given or _is_changed(scenario, key))
        self._simulators = simulators
        self._replicas: list[tuple[Scenario, list[MemoryFit]]] = []

    def plan_fastest(self, scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        """Return the estimate in the fastest layout, and that layout. If none fits, return :func:`plan_in_memory`.

        Raises:
            InputError: if the scenario cannot be planned.
        """
        for fit in self._rank_layouts(scenario):
            assert fit.plan is not None
            return fit.plan, fit
        return plan_in_memory(scenario, self._simulators)

    def plan_shared(self, scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        """Like :meth:`plan_fastest`, but order the layouts by AdamW on one replica, so that methods share a search."""
        for ranked in self._rank_replica_layouts(scenario):
            with suppress(InputError):  # the method does not support this layout
                changed = change_plan(scenario, ranked.settings)
                if has_room(probe_memory(changed, self._simulators).memory, SAFETY_MARGIN if ranked.settings else 1.0):
                    estimate = plan(changed, self._simulators)
                    return estimate, describe_fit(ranked.settings, estimate)
        return self.plan_fastest(scenario)

    def _rank_replica_layouts(self, scenario: Scenario) -> list[MemoryFit]:
        if scenario.mesh.replicas == 1 or scenario.compute.groups:  # no one replica stands for unequal ones
            selection = {}
        else:
            selection = select_sites(scenario, [list(range(scenario.workers // scenario.mesh.replicas))])
        try:
            replica = vary_scenario(scenario, {**selection, **BASELINE, "wire.outer": None})
            known = next((fits for other, fits in self._replicas if other == replica), None)
            if known is None:
                known = self._rank_layouts(replica)
                self._replicas.append((replica, known))
        except InputError:  # a setting needs the other replicas, or the scenario's own method
            return []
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
            warnings.simplefilter("ignore")  # these would concern settings that the user did not give
            for tensor in self._list_tensor_sizes(scenario):
                before = _find_least_seconds(found)
                found += self._time_expert_sizes(scenario, tensor, before)
                # Each further split adds blocking transfers, so after one without gain, only its memory could pay.
                is_short_of_memory = all("activation_checkpointing" in fit.settings for fit in found)
                if tensor > 1 and not is_short_of_memory and _find_least_seconds(found) * MIN_GAIN > before:
                    break
        return sorted(found, key=_rank_layout)

    def _list_tensor_sizes(self, scenario: Scenario) -> list[int]:
        # The shares of unequal GPUs are whole examples of the given batch per worker.
        if "mesh.tensor" in self.fixed or any(group.batch_share < 1 for group in scenario.compute.groups):
            return [scenario.mesh.tensor]
        return _list_divisors(math.gcd(scenario.mesh.shards, get_server_size(scenario)))

    def _list_expert_sizes(self, scenario: Scenario, tensor: int) -> list[int]:
        mesh = scenario.mesh
        params = (param for unit in self._simulators.get_task(scenario).units for param in unit.params)
        if "mesh.experts" in self.fixed or not any(len(param.shape) == 3 for param in params):  # stacked experts
            return [mesh.experts]
        in_server = math.gcd(mesh.shards * mesh.tensor, get_server_size(scenario))
        return _list_divisors(max(1, in_server // tensor))

    def _time_expert_sizes(self, scenario: Scenario, tensor: int, to_beat: float) -> list[MemoryFit]:
        """Return the timed layouts with a tensor size, from the largest expert size down to one past the best."""
        split = {}
        if tensor != scenario.mesh.tensor:
            split["mesh.shards"] = scenario.mesh.shards // tensor
            split["mesh.tensor"] = tensor
            split["accumulate"] = scenario.accumulate * tensor
        found: list[MemoryFit] = []
        for experts in reversed(self._list_expert_sizes(scenario, tensor)):
            mesh = split if experts == scenario.mesh.experts else {**split, "mesh.experts": experts}
            before = _find_least_seconds(found)
            with suppress(InputError):  # the model or method does not support this mesh
                found += self._time_mesh(scenario, mesh, min(before, to_beat) / MIN_GAIN)
                if found and _find_least_seconds(found) == before:
                    break
        return found

    def _time_mesh(self, scenario: Scenario, mesh: dict[str, Any], limit: float) -> list[MemoryFit]:
        probe = probe_memory(override(scenario, {**mesh, "steps": 1}), self._simulators)
        layouts = list_all_layouts(probe.scenario, self.fixed)
        return [fit for fit in vary_passes(scenario, mesh, probe, layouts, self._simulators, limit) if fit.plan]


def explain_fixed_layout(scenario: Scenario, knows_activations: bool) -> str | None:
    """Return why other layouts of a scenario cannot be judged, or None if they can."""
    if scenario.compute.profile is not None:
        return "compute.profile holds the times of this one"
    if scenario.compute.smallest.memory_bytes is None:
        return "the device's memory is not known; set compute.memory"
    return None if knows_activations else "the memory of the workload's activations is not known"


def _list_divisors(number: int) -> list[int]:
    return [size for size in range(1, number + 1) if number % size == 0]


def _is_changed(scenario: Scenario, key: str) -> bool:
    value, default = read_setting(scenario, key)
    return bool(value != default)


def _find_least_seconds(fits: list[MemoryFit]) -> float:
    return min((fit.plan.step_seconds for fit in fits if fit.plan), default=math.inf)


def _rank_layout(fit: MemoryFit) -> float:
    """Return the time per token, with a penalty for any change, and a second one for tensor parallelism."""
    _, days = rank_fit(fit)
    return days * MIN_GAIN ** (bool(fit.settings) + ("mesh.tensor" in fit.settings))
