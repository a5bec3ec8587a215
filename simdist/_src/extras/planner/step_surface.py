"""A plan's step time on any link between sites."""

from __future__ import annotations

from functools import cache, partial
from statistics import fmean

import numpy as np

from simdist._src.clock.timing.overlap.bucket_choice import BUCKETS_KEY, classify_exchange
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.ranking import trace_step_seconds
from simdist._src.extras.planner.recording_cache import load_or_compute
from simdist._src.extras.planner.retiming import change_network, retime_step, scale_slow_links
from simdist._src.reports.compare.interpolation import TimeCurve, refine_curve
from simdist._src.reports.compare.link_map import LATENCIES, RATES
from simdist._src.reports.compare.link_surface import Patch
from simdist._src.reports.simulation.link_fit import MAX_SIMULATIONS, fit_links
from simdist._src.runs.replay.core import RoutingCache
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.schemas import Column


def refine_step_seconds(estimate: RunEstimate, shared: SharedResults, rate: float) -> TimeCurve:
    """Return :func:`trace_step_seconds`, with further bandwidths where the curve bends."""
    scenario = estimate.scenario

    def simulate(other: float) -> float:
        return retime_step(estimate, scale_slow_links(scenario, other / rate), shared)

    def refine() -> TimeCurve:
        return refine_curve(trace_step_seconds(estimate, shared, rate), simulate)

    return load_or_compute(dict[float, float], scenario, ("refined curve", rate), refine)


def fit_step_surface(estimate: RunEstimate) -> list[Patch]:
    """Return patches of the mean seconds of a step and of its compute, for a plan on the topology ``sites``.

    The lowest patch on a link counts, because ``overlap.buckets: auto`` takes the fastest of several convex times.
    """
    scenario = estimate.scenario
    routing = RoutingCache()

    def simulate(variant: Scenario, rate: float, latency: float) -> Column:
        linked = change_network(variant, bandwidth=rate, latency=latency)
        replayed = routing.replay(estimate.recorded_steps, linked, shortcuts=True)
        return np.array([replayed.step_seconds, fmean(replayed.columns["compute_seconds"])])

    kind, *others = {classify_exchange(scenario.overlap, ops) for ops in estimate.ops} - {None} or {None}
    counts = kind.counts if kind and not others else ()
    patches = []
    for variant in [override(scenario, {BUCKETS_KEY: count}) for count in counts] or [scenario]:
        own = cache(partial(simulate, variant))
        patches += fit_links(own, scenario.network, scenario.workers, RATES, LATENCIES, MAX_SIMULATIONS)
    return patches
