"""Plans for a part of the cluster: its best single site, and the cluster without its weakest sites."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache
from simdist._src.extras.planner.memory_fit import MemoryFit, change_plan, plan_in_memory, rank_fit
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.remedies import MIN_SPEEDUP
from simdist._src.runs.batch_split import keep_global_batch, list_worker_speeds
from simdist._src.runs.one_site import list_sites, measure_site_speed, select_sites
from simdist._src.runs.scenario import Scenario

#: Subsets of sites that are planned, at most.
MAX_SUBSETS = 4
#: One site accumulates at most this many micro-batches, because each is planned and more gain almost nothing.
MAX_SITE_ACCUMULATE = 128
#: Chooses a layout for a scenario, and returns the estimate in it, as :func:`plan_in_memory` does.
Planner: TypeAlias = Callable[[Scenario], tuple[RunEstimate, MemoryFit]]


class SitePlan(NamedTuple):
    """A scenario on one site alone.

    Attributes:
        site: the site's index.
        settings: the overrides that select the site.
        plan: the estimate with these overrides, and with those of ``fit`` if it fits.
    """

    site: int
    settings: dict[str, Any]
    plan: RunEstimate
    fit: MemoryFit

    def to_dict(self, tokens: float | None) -> dict[str, Any]:
        """Return the plan as plain data, with the days that ``tokens`` take."""
        return {
            "settings": {**self.settings, **self.fit.settings},
            "step_seconds": self.plan.step_seconds,
            "global_batch": self.plan.global_batch,
            "days": None if tokens is None else self.plan.count_days(tokens),
        }


class UnhelpfulSites(NamedTuple):
    """Sites that raise the throughput by less than :data:`MIN_SPEEDUP`.

    Attributes:
        sites: their indices, from 0.
        speedup: the throughput without them, relative to that of all sites.
    """

    sites: tuple[int, ...]
    speedup: float


class SubsetPlan(NamedTuple):
    """A scenario without its unhelpful sites.

    Attributes:
        settings: the overrides that give ``plan`` if only the other sites are listed, besides those of the method.
    """

    unhelpful: UnhelpfulSites
    settings: dict[str, Any]
    plan: RunEstimate

    def to_dict(self, tokens: float | None) -> dict[str, Any]:
        """Return the sites and the plan without them as plain data, with the days that ``tokens`` take."""
        return {
            **self.unhelpful._asdict(),
            "settings": self.settings,
            "step_seconds": self.plan.step_seconds,
            "days": None if tokens is None else self.plan.count_days(tokens),
        }


def plan_best_site(scenario: Scenario, simulators: SimulatorCache, planner: Planner | None = None) -> SitePlan | None:
    """Plan a scenario on the site where it is fastest, among those where it fits in memory.

    Returns None if the cluster has no part without slow links, as in a fat tree, or is one site already.

    Raises:
        InputError: if the scenario cannot be planned on one site.
    """
    sites, speeds, groups = list_sites(scenario), list_worker_speeds(scenario), scenario.compute.list_worker_groups()
    if len(sites) == 1:
        return None
    distinct: dict[tuple[float, int, object], int] = {}
    for index, site in enumerate(sites):
        distinct.setdefault((measure_site_speed(site, speeds), len(site), groups[site[0]] if groups else None), index)
    planner = planner or partial(plan_in_memory, simulators=simulators)
    found, reached = list[SitePlan](), 0.0
    for (peak, *_), index in sorted(distinct.items(), key=lambda entry: -entry[0][0]):
        if peak <= reached:  # this site would be slower even at full utilization
            break
        selection = _select(scenario, sites, [index])
        found.append(alone := _plan_site(scenario, index, selection, planner))
        if alone.plan.bottleneck_bytes_per_step:
            return None
        reached = max(reached, peak * alone.fit.plan.utilisation if alone.fit.plan else 0.0)
    return min(found, key=lambda alone: rank_fit(alone.fit))


def plan_method_alone(scenario: Scenario, simulators: SimulatorCache, planner: Planner) -> SitePlan | None:
    """Like :func:`plan_best_site`, without the compression between replicas, as a report's one site alone."""
    uncompressed = {"compression.replicas": None} if scenario.compression.replicas else {}
    site = plan_best_site(change_plan(scenario, uncompressed), simulators, planner)
    return site and site._replace(settings={**uncompressed, **site.settings})


def _plan_site(scenario: Scenario, index: int, selection: dict[str, Any], planner: Planner) -> SitePlan:
    """Plan one site, accumulating toward the cluster's global batch unless memory makes a smaller one faster."""
    settings = keep_global_batch(scenario, selection)
    most = min(settings["accumulate"], max(scenario.accumulate, MAX_SITE_ACCUMULATE))
    found = []
    for count in dict.fromkeys((most, 1)):  # accumulating needs memory for gradients and activations at once
        chosen = {**settings, "accumulate": count, "accumulate_sync": scenario.accumulate_sync if count > 1 else "last"}
        estimate, fit = planner(vary_scenario(scenario, chosen))
        found.append(SitePlan(index, chosen, estimate, fit))
        if fit.plan and not fit.settings.keys() & {"activation_checkpointing", "mesh.replicas"}:
            break
    return min(found, key=lambda alone: rank_fit(alone.fit))


def _select(scenario: Scenario, sites: list[list[int]], kept: list[int]) -> dict[str, Any]:
    """Return the overrides that keep only some sites, with the largest replicas that divide those sites."""
    settings, sizes = select_sites(scenario, [sites[index] for index in kept]), [len(sites[index]) for index in kept]
    size, possible = scenario.workers // scenario.mesh.replicas, math.gcd(*sizes)
    if size == math.gcd(*map(len, sites)) < possible:
        settings |= {"mesh.replicas": sum(sizes) // possible, "mesh.shards": scenario.mesh.shards * possible // size}
    return settings


def has_unequal_sites(scenario: Scenario) -> bool:
    """Return whether the sites of the topology ``sites`` differ in their GPUs or links."""
    return len(set(_list_strengths(scenario))) > 1


def _list_strengths(scenario: Scenario) -> list[tuple[float, ...]]:
    """Return each site's rates, proximity, GPU speed, GPU memory and size; larger is better."""
    network, compute = scenario.network, scenario.compute
    if not isinstance(network, Sites) or network.placement != "packed":
        return []
    speeds, groups, strengths = list_worker_speeds(scenario), compute.list_worker_groups(), list[tuple[float, ...]]()
    for index, site in enumerate(list_sites(scenario)):
        download, upload, latency = network.get_link(index)
        memory = (compute.resolve_group(groups[site[0]]) if groups else compute).memory_bytes or math.inf
        speed = min(speeds[worker] for worker in site)
        strengths.append((min(download, upload), 1 / max(latency, 1e-3), speed, memory, len(site)))
    return strengths


def plan_best_subset(
    scenario: Scenario, fitted: RunEstimate, alone: SitePlan | None, planner: Planner
) -> SubsetPlan | None:
    """Return the plan on the fastest subset of the sites, if it is about as fast as all of them, or faster.

    Two weak sites would hide each other if left out one at a time. Sites are therefore sorted by each property and cut
    at the widest gaps. The kept sites get no larger global batch, which would look like a gain.

    Args:
        fitted: the estimate of ``scenario`` on all sites, in a layout that fits.
        alone: the best single site.
    """
    sites, gaps = list_sites(scenario), dict[tuple[int, ...], float]()
    for values in zip(*_list_strengths(scenario), strict=True):
        for low, high in pairwise(sorted(set(values))):
            if len(kept := tuple(index for index, value in enumerate(values) if value > low)) > 1:
                gaps[kept] = max(gaps.get(kept, 0.0), high / low)
    fits: dict[tuple[int, ...], MemoryFit] = {(alone.site,): alone.fit} if alone else {}
    for kept in sorted(gaps, key=gaps.__getitem__, reverse=True)[:MAX_SUBSETS]:
        with suppress(InputError), warnings.catch_warnings():  # the method may need more replicas
            warnings.simplefilter("ignore")
            settings = keep_global_batch(scenario, _select(scenario, sites, list(kept)), round_up=False)
            _, fits[kept] = planner(change_plan(scenario, settings))
    speedups = {kept: fitted.count_days(1) / fit.plan.count_days(1) for kept, fit in fits.items() if fit.plan}
    best = max(speedups, key=speedups.__getitem__, default=None)
    if best is None or speedups[best] * MIN_SPEEDUP <= 1:
        return None
    unhelpful = UnhelpfulSites(tuple(index for index in range(len(sites)) if index not in best), speedups[best])
    fit = fits[best]
    assert fit.plan is not None
    chosen = fit.plan.scenario
    sizes: dict[str, Any] = {"mesh.replicas": chosen.mesh.replicas, "accumulate": chosen.accumulate}
    if chosen.accumulate_sync != scenario.accumulate_sync:
        sizes["accumulate_sync"] = chosen.accumulate_sync
    return SubsetPlan(unhelpful, {**sizes, **fit.settings}, fit.plan)
