"""Additional simulations that locate the crossovers of a comparison."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np

from simdist.errors import InputError
from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.interpolation import bound_seconds_below, interpolate_seconds
from simdist.reports.simulation.run_simulator import RunSimulator
from simdist.storage.run_reader import Run

#: the most bandwidths that are added
MAX_PROBES = 8
#: Away from the crossovers, a method is retimed if it could beat the fastest by this factor.
_HIDDEN_LEAD = 1.05


def refine_crossovers(
    comparison: Comparison, simulator: RunSimulator, changes: Mapping[Run, Mapping[str, Any]] = {}
) -> Comparison:
    """Return the comparison with probes that determine its crossovers to two digits where possible.

    Args:
        changes: the overrides under which the comparison's times were simulated, by run.
    """
    failed: set[str] = set()
    for _ in range(MAX_PROBES):
        probe = next(((rate, labels) for rate, labels in _list_probes(comparison) if not labels & failed), None)
        if probe is None:
            break
        rate, labels = probe
        probes = dict(comparison.timings.probes)
        for method in (method for method in comparison.shown if method.label in labels):
            overrides = {run: {**changes.get(run, {}), "network.bandwidth": rate} for run in method.runs}
            try:
                retimed = {run: simulator.simulate(run, own) for run, own in overrides.items()}
            except InputError:  # the conclusion then gives the crossover's bounds
                failed.add(method.label)
                continue
            probes |= {run: {**probes.get(run, {}), rate: steps} for run, steps in retimed.items()}
        comparison = replace(comparison, timings=replace(comparison.timings, probes=probes))
    return comparison


def _list_probes(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    """Yield bandwidths in doubt with the methods to retime there, the most important first."""
    for ranges in (comparison.ranges, comparison.ranges_across_sites):
        for below, above in pairwise(ranges):
            if above.start and not above.start.is_precise:
                yield (above.start.low * above.start.high) ** 0.5, {*below.labels, *above.labels}
    curves = {**comparison.one_site_curve, **comparison.time_curves}
    for fastest in comparison.ranges:
        rates = np.geomspace(fastest.low, fastest.high, 50)
        best = interpolate_seconds(curves[fastest.labels[0]], rates)
        for label in (label for label in comparison.time_curves if label not in fastest.labels):
            ratios = bound_seconds_below(curves[label], rates) / best
            if _HIDDEN_LEAD * ratios.min() < 1:
                yield float(rates[ratios.argmin()]), {label, *fastest.labels}
