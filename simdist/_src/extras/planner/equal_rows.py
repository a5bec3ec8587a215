"""The conditions of a ranking's rows: connections are made equal by planning, and what remains is read from the plans.

Rows share the model and their untuned settings by construction, and a plan has no data.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.network.bottleneck_links import has_windows
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.retiming import change_network, retime_step
from simdist._src.extras.planner.site_selection import Planner
from simdist._src.reports.compare.conditions import BATCH, LAYOUT, Amount, Difference, Rival, find_differences
from simdist._src.reports.compare.link_use import LinkUse, count_most_connections, measure_link_use
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.runs.scenario import Scenario


class EqualPlanner:
    """A layout search whose results have as many connections on the slow links as the method with the most.

    A row's settings name its connections only if they change its time on the given link. Its scenario has them in any
    case, for its times on other links.

    Args:
        base, rivals: a scenario, and the overrides of the user's methods. AdamW must be the first to be planned, and
            no other built-in row has more connections.
    """

    def __init__(
        self, search: Planner, simulators: SimulatorCache, base: Scenario, rivals: Iterable[Mapping[str, Any]]
    ) -> None:
        self._limited: set[RunEstimate] = set()  # the results whose connections matter on the given link
        self._search = search
        self._simulators = simulators
        self._most = [self._record_link_use(base, settings) for settings in rivals]
        self._has_baseline = False

    def __call__(self, scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        estimate, fit = self._search(scenario)
        use = _measure_link_use(estimate)
        if not self._has_baseline:
            self._most.append(use)
            self._has_baseline = True
        connections = use.match_connections(count_most_connections(self._most))
        if fit.plan is None or connections is None:
            return estimate, fit
        shared = change_network(estimate.scenario, parallel_connections=connections)
        seconds = estimate.step_seconds
        if has_windows(shared.network, shared.workers):
            seconds = retime_step(estimate, shared, self._simulators.get_shared(shared))
        matters = not math.isclose(seconds, estimate.step_seconds)
        is_limited = not math.isclose(seconds, estimate.step_seconds, rel_tol=RESOLUTION)
        if scenario.network.parallel_connections is None:  # else the user's own
            estimate = plan(shared, self._simulators) if matters else replace_lazily(estimate, scenario=shared)
            settings = {**fit.settings, CONNECTIONS_KEY: connections} if matters else fit.settings
            fit = fit._replace(settings=settings, plan=estimate)
        if is_limited:
            self._limited.add(estimate)
        return estimate, fit

    def _record_link_use(self, base: Scenario, settings: Mapping[str, Any]) -> LinkUse:
        try:
            scenario = vary_scenario(base, settings)
            _, steps = self._simulators.record(scenario, self._simulators.get_task(scenario))
        except InputError:  # its row reports the error
            return LinkUse()
        graphs = self._simulators.get_shared(scenario).graphs
        return measure_link_use(steps.recording.busiest_ops, scenario.overlap, scenario.network, graphs)

    def find_differences(self, plans: Mapping[str, RunEstimate], baseline: RunEstimate) -> list[Difference]:
        """Return the conditions that differ between the plans of this search, which are given by label."""
        shared = baseline.scenario.mesh
        is_limited = not self._limited.isdisjoint(plans.values())
        rivals = {}
        for label, estimate in plans.items():
            use = _measure_link_use(estimate)
            facts = (use if is_limited else LinkUse(use.overlaps)).list_facts()
            facts[BATCH] = {f"{estimate.counted[1]} per step": Amount(estimate.global_batch)}
            mesh = estimate.scenario.mesh
            # Methods on one mesh share a search, but some cannot be planned with the tensor parallelism that it chose.
            has_all_workers = estimate.scenario.workers == baseline.scenario.workers
            if has_all_workers and (mesh.replicas, mesh.stages) == (shared.replicas, shared.stages):
                facts[LAYOUT] = {"mesh.tensor": min(mesh.tensor, shared.tensor)}
            rivals[label] = Rival({"method": label}, facts)
        return find_differences(rivals)


def _measure_link_use(estimate: RunEstimate) -> LinkUse:
    scenario = estimate.scenario
    if estimate.bottleneck_bytes_per_step == 0 and not scenario.network.has_own_links:
        return LinkUse()
    return measure_link_use(estimate.ops, scenario.overlap, scenario.network, estimate._graphs)
