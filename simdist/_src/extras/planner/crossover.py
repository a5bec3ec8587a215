"""What a ranking's curves say about its best method: its margin, and the bandwidth at which it matches one site."""

from __future__ import annotations

from typing import NamedTuple

from simdist._src.clock.timing.compute.uncertainty import find_compute_range
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.extras.planner.ranking import Ranking
from simdist._src.extras.planner.retiming import find_slow_link, find_slowest_rate, retime_step, scale_slow_links
from simdist._src.reports.compare.margins import Margin, measure_margin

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
    shared = SharedResults(plan._graphs)

    def simulate(slowness: float) -> float:
        return retime_step(plan, scale_slow_links(plan.scenario, 1 / slowness), shared)

    own, _ = find_slow_link(plan.scenario)
    # Each point is the factor by which the links are slowed, and the step time, slowest first.
    # Step time is convex in 1 / bandwidth, so the secant method approaches the crossover from the slow side.
    points = [(own / rate, seconds) for rate, seconds in method.step_seconds_by_rate.items() if seconds > target]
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
            slowest, _ = find_slowest_rate(ranking.scenario)
            low, high = find_compute_range(ranking.scenario.compute).crossover
            bandwidth = slowest / guess
            return Crossover(method.candidate.label, bandwidth, (low * bandwidth, high * bandwidth))
        points.append((guess, simulate(guess)))
    return None


def find_margin(ranking: Ranking) -> Margin | None:
    """Return the margin of the fastest method on the given link over those that do not tie with it."""
    rate, _ = find_slow_link(ranking.scenario)
    curves = {}
    for method in ranking.rivals:
        days_per_second = method.plan.count_days(1) / method.plan.step_seconds
        curve = method.step_seconds_by_rate
        curves[method.candidate.label] = {bandwidth: seconds * days_per_second for bandwidth, seconds in curve.items()}
    winners = [method.candidate.label for method in ranking.tied]
    return measure_margin(curves, winners, rate, rate) if winners[0] in curves else None
