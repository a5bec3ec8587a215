"""Additional simulations at the bandwidths where the interpolation leaves a verdict in doubt."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from simdist.errors import InputError
from simdist.reports.compare.break_evens import choose_reference_method, list_duels
from simdist.reports.compare.comparison import Comparison
from simdist.reports.simulation.run_simulator import RunSimulator
from simdist.storage.run_reader import Run

#: the most bandwidths that are added for the ranges, and again for the crossovers with the reference method
MAX_PROBES = 8


def refine_crossovers(
    comparison: Comparison, simulator: RunSimulator, changes: Mapping[Run, Mapping[str, Any]] = {}
) -> Comparison:
    """Return the comparison with probes, so that the interpolation hardly widens its ties and intervals.

    Args:
        changes: the overrides under which the comparison's times were simulated, by run. Such an alternative has no
            figures, so only its ranges are refined.
    """
    failed: set[str] = set()
    for list_doubts in (_list_range_doubts,) if changes else (_list_range_doubts, _list_duel_doubts):
        for _ in range(MAX_PROBES):
            doubts = list_doubts(comparison) if comparison.ranges else ()
            probe = next(((rate, labels) for rate, labels in doubts if not labels & failed), None)
            if probe is None:
                break
            rate, labels = probe
            probes = dict(comparison.timings.probes)
            for method in (method for method in comparison.shown if method.label in labels):
                overrides = {run: {**changes.get(run, {}), "network.bandwidth": rate} for run in method.runs}
                try:
                    retimed = {run: simulator.simulate(run, own) for run, own in overrides.items()}
                except InputError:  # the tie then includes the error of the interpolation
                    failed.add(method.label)
                    continue
                probes |= {run: {**probes.get(run, {}), rate: steps} for run, steps in retimed.items()}
            comparison = replace(comparison, timings=replace(comparison.timings, probes=probes))
    return comparison


def _list_range_doubts(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    for race in dict.fromkeys([comparison.race, comparison.race_across_sites]):
        yield from race.list_doubts()


def _list_duel_doubts(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    for duel in list_duels(comparison.race, choose_reference_method(comparison)):
        yield from duel.list_doubts()
        yield from duel.list_rough_crossovers()
