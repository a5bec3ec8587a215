"""The conditions of a ranking's rows: connections are made equal by planning, and what remains is read from the plans.

Rows share the model and their untuned settings by construction, and a plan has no data.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from simdist.network.bottleneck_links import has_windows
from simdist.planner.core import RunEstimate, SimulatorCache, plan
from simdist.planner.lazy_fields import replace_lazily
from simdist.planner.memory_fit import MemoryFit
from simdist.planner.retiming import change_network, retime_step
from simdist.planner.site_selection import Planner
from simdist.results.compare.conditions import BATCH, LAYOUT, Amount, Difference, Rival, find_differences
from simdist.results.compare.link_use import CONNECTIONS_KEY, LinkUse, may_share_connections, measure_link_use
from simdist.results.summary_tables.base import TIE_TOLERANCE
from simdist.scenario import Scenario


class EqualPlanner:
    """A layout search whose results all have as many connections on the slow links as its first, the baseline.

    A row's settings name its connections only if they change its time on the given link. Its scenario has them in any
    case, for its times on other links.

    Args:
        given: the dotted keys that the user has set.

    Attributes:
        is_limited: whether any row's connections matter on the given link.
    """

    def __init__(self, search: Planner, simulators: SimulatorCache, given: Collection[str]) -> None:
        self.is_limited = False
        self._search = search
        self._simulators = simulators
        self._shares = may_share_connections(given)
        self._target: float | None = None

    def __call__(self, scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        estimate, fit = self._search(scenario)
        use = _measure_link_use(estimate)
        self._target = self._target or use.connections
        if fit.plan is None or not (changes := use.match_connections(self._target or 0.0)):
            return estimate, fit
        shared = change_network(estimate.scenario, parallel_connections=changes[CONNECTIONS_KEY])
        seconds = estimate.step_seconds
        if has_windows(shared.network, shared.workers):
            seconds = retime_step(estimate, shared, self._simulators.get_shared(shared))
        matters = not math.isclose(seconds, estimate.step_seconds, rel_tol=TIE_TOLERANCE)
        self.is_limited |= matters
        if not self._shares:
            return estimate, fit
        if not matters:
            estimate = replace_lazily(estimate, scenario=shared)
            return estimate, fit._replace(plan=estimate)
        estimate = plan(shared, self._simulators)
        return estimate, fit._replace(settings={**fit.settings, **changes}, plan=estimate)

    def find_differences(self, plans: Mapping[str, RunEstimate], baseline: RunEstimate) -> list[Difference]:
        """Return the conditions that differ between the plans of this search, which are given by label."""
        shared = baseline.scenario.mesh
        rivals = {}
        for label, estimate in plans.items():
            use = _measure_link_use(estimate)
            facts = (use if self.is_limited else LinkUse(use.overlaps)).list_facts()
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
