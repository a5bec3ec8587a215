"""The bandwidth at which the best method of a ranking has the throughput of one site alone."""

from __future__ import annotations

from typing import NamedTuple

from simdist.network.bottleneck_links import list_main_rates
from simdist.planner.ranking import RankedMethod, Ranking
from simdist.planner.retiming import find_slow_link, retime_step, scale_slow_links
from simdist.timing.compute.uncertainty import find_compute_range
from simdist.timing.shared_results import SharedResults

#: The search covers this factor on either side of the cluster's rate.
_MAX_FACTOR = 1e4
_TOLERANCE = 0.01
_MAX_SIMULATIONS = 8


class Crossover(NamedTuple):
    """The rate of the slowest link, in bit/s, above which ``method`` is faster per token, and its likely range."""

    method: str
    bandwidth: float
    range: tuple[float, float]


def find_crossover(ranking: Ranking) -> Crossover | None:
    """Return the crossover of the fastest method across sites, or None if no bandwidth makes it as fast as one site."""
    method = next(method for method in ranking.methods if method is not ranking.one_site)
    plan = method.plan
    if method.break_even_token_factor is None or not plan.memory.fits() or plan.scenario.network.trace is not None:
        return None
    target = plan.step_seconds * method.break_even_token_factor
    shared = SharedResults()

    def simulate(slowness: float) -> float:
        return retime_step(plan, scale_slow_links(plan.scenario, 1 / slowness), shared)

    # Step time is convex in 1 / bandwidth, so the secant method approaches the crossover from the slow side.
    points = [(slowness, seconds) for slowness, seconds in _list_curve_points(method) if seconds > target]
    if len(points) < 2:
        points = [(_MAX_FACTOR, simulate(_MAX_FACTOR)), (_MAX_FACTOR / 2, simulate(_MAX_FACTOR / 2))]
    for _ in range(_MAX_SIMULATIONS):
        (slower, longer), (slowness, seconds) = points[-2:]
        if longer <= max(seconds, target):
            return None
        guess = slowness + (target - seconds) * (slower - slowness) / (longer - seconds)
        if guess < 1 / _MAX_FACTOR:
            return None
        if abs(guess / slowness - 1) < _TOLERANCE:
            return _describe(ranking, method.candidate.label, guess)
        points.append((guess, simulate(guess)))
    return None


def _list_curve_points(method: RankedMethod) -> list[tuple[float, float]]:
    """Return the factor by which the links are slowed, and the step time, along a method's curve, slowest first."""
    own, _ = find_slow_link(method.plan.scenario)
    useful = method.plan.utilisation * method.plan.step_seconds
    return [(own / rate, useful / utilization) for rate, utilization in sorted(method.curve.items()) if utilization]


def _describe(ranking: Ranking, label: str, slowness: float) -> Crossover:
    scenario = ranking.scenario
    rate, _ = find_slow_link(scenario)
    if scenario.network.has_uplinks:
        rate = min(rate, *list_main_rates(scenario.network, scenario.workers))
    low, high = find_compute_range(scenario.compute).crossover
    bandwidth = rate / slowness
    return Crossover(label, bandwidth, (low * bandwidth, high * bandwidth))
