"""Additional simulations at the bandwidths where the interpolation leaves a verdict in doubt."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.break_evens import choose_reference_method, list_duels
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.interpolation import refine_curve
from simdist._src.reports.compare.loss_metrics import read_paid_seconds
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.winners import count_choices
from simdist._src.reports.simulation.link_map import MAX_WORK, MIN_SIMULATIONS
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.storage.run_reader import Run

#: the most bandwidths that are added for each kind of doubt
MAX_PROBES = 8
#: A crossover stands still once both of its methods were simulated within this fraction of it.
_STILL = 0.02


def refine_crossovers(
    comparison: Comparison, simulator: RunSimulator, changes: Mapping[Run, Mapping[str, Any]] = {}
) -> Comparison:
    """Return the comparison with probes, so that the interpolation hardly widens its ties and intervals.

    Runs that are cheap enough for a link map get whole curves, because a page has other targets, pairs and latencies.

    Args:
        changes: the overrides under which the comparison's times were simulated, by run. Such an alternative has no
            figures, so its crossovers get no probes of their own.
    """
    failed: set[str] = set()

    def add_probe(method: Method, rate: float) -> float:
        """Simulate a method at a bandwidth, and return the seconds of its whole runs."""
        nonlocal comparison
        probes = dict(comparison.timings.probes)
        for run in method.runs:
            steps = simulator.simulate(run, {**changes.get(run, {}), "network.bandwidth": rate})
            probes[run] = {**probes.get(run, {}), rate: steps}
        comparison = replace(comparison, timings=replace(comparison.timings, probes=probes))
        return _time_whole_runs(comparison, method)[rate]

    is_cheap = _can_refine_curves(comparison, simulator)
    for method in comparison.shown if is_cheap else ():
        with suppress(InputError):
            refine_curve(_time_whole_runs(comparison, method), partial(add_probe, method))
    stages = [_list_range_doubts, _list_duel_doubts, *[_list_moved_crossovers] * is_cheap]
    for list_doubts in stages[:1] if changes else stages:
        for _ in range(MAX_PROBES):
            doubts = list_doubts(comparison) if comparison.ranges else ()
            probe = next(((rate, labels) for rate, labels in doubts if not labels & failed), None)
            if probe is None:
                break
            rate, labels = probe
            for method in (method for method in comparison.shown if method.label in labels):
                try:
                    add_probe(method, rate)
                except InputError:  # the tie then includes the error of the interpolation
                    failed.add(method.label)
    return comparison


def _can_refine_curves(comparison: Comparison, simulator: RunSimulator) -> bool:
    if len(comparison.timings.common) < 2 or comparison.lacks_losses or count_choices(comparison) < 2:
        return False
    try:
        return sum(simulator.count_work(method.runs) for method in comparison.shown) <= MAX_WORK / MIN_SIMULATIONS
    except InputError:
        return False


def _time_whole_runs(comparison: Comparison, method: Method) -> dict[float, float]:
    """Return the seconds of all of a method's runs by bandwidth. They bend wherever the time to any target does."""
    kind = comparison.target.curve
    networks = comparison.timings.list_simulated(method).items()
    return {rate: sum(read_paid_seconds(steps, kind)[-1] for steps in tables.values()) for rate, tables in networks}


def _list_range_doubts(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    for race in dict.fromkeys([comparison.race, comparison.race_across_sites]):
        yield from race.list_doubts()


def _list_duel_doubts(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    for duel in list_duels(comparison.race, choose_reference_method(comparison)):
        yield from duel.list_doubts()
        yield from duel.list_rough_crossovers()


def _list_moved_crossovers(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    """Yield the crossovers without a simulation nearby. Contention can bend a curve where no point shows it."""
    race = comparison.race
    for contest in (race, comparison.race_across_sites, *list_duels(race, choose_reference_method(comparison))):
        for crossover in contest.crossovers:
            labels = {crossover.below, crossover.above} - {*race.one_site}
            distances = {label: min(abs(rate / crossover.rate - 1) for rate in race.curves[label]) for label in labels}
            if moved := {label for label, distance in distances.items() if distance > _STILL}:
                yield crossover.rate, moved
