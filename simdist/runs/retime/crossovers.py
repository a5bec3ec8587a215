"""Retiming in memory at the bandwidths where interpolation leaves open which method is fastest."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise

import numpy as np

from simdist.communication.event_log import EventLog
from simdist.errors import InputError
from simdist.results.compare.comparison import Comparison
from simdist.results.compare.fastest_ranges import collect_time_curves, find_fastest_ranges
from simdist.results.compare.interpolation import bound_seconds_below, interpolate_seconds
from simdist.results.compare.methods import Method
from simdist.results.compare.timings import Timings
from simdist.results.io.run_reader import Run, StepColumns
from simdist.results.io.schemas import Column
from simdist.runs.retime.inputs import read_repeated_steps, read_timing_config, reject_time_overflow
from simdist.scenario.overrides import override

#: the most bandwidths that are added for one target
MAX_PROBES = 8
#: An event-driven run with more waves over all workers is not retimed, because each bandwidth would take seconds.
MAX_WAVES = 200_000
#: Away from the crossovers, a method is retimed if it could beat the fastest by this factor.
_HIDDEN_LEAD = 1.05


def refine_crossovers(comparison: Comparison) -> Timings:
    """Return the comparison's timings, with probes that determine its crossovers to two digits where possible."""
    failed: set[str] = set()
    for _ in range(MAX_PROBES):
        probe = next(((rate, labels) for rate, labels in _list_probes(comparison) if not labels & failed), None)
        if probe is None:
            break
        rate, labels = probe
        probes = dict(comparison.timings.probes)
        for method in (method for method in comparison.shown if method.label in labels):
            try:
                retimed = _retime_method(method, comparison.timings, rate)
            except InputError:  # the conclusion then gives the crossover's bounds
                failed.add(method.label)
                continue
            probes |= {run: {**probes.get(run, {}), rate: steps} for run, steps in retimed.items()}
        comparison = replace(comparison, timings=replace(comparison.timings, probes=probes))
    return comparison.timings


def _list_probes(comparison: Comparison) -> Iterator[tuple[float, set[str]]]:
    """Yield bandwidths in doubt with the methods to retime there, the most important first."""
    ranges = find_fastest_ranges(comparison)
    if not ranges:
        return
    for some in (ranges, find_fastest_ranges(comparison, with_one_site=False)):
        for below, above in pairwise(some):
            if above.start and not above.start.is_precise:
                yield (above.start.low * above.start.high) ** 0.5, {*below.labels, *above.labels}
    curves = collect_time_curves(comparison)
    for fastest in ranges:
        rates = np.geomspace(fastest.low, fastest.high, 50)
        best = interpolate_seconds(curves[fastest.labels[0]], rates)
        for label in (label for label in comparison.time_curves if label not in fastest.labels):
            ratios = bound_seconds_below(curves[label], rates) / best
            if _HIDDEN_LEAD * ratios.min() < 1:
                yield float(rates[ratios.argmin()]), {label, *fastest.labels}


def _retime_method(method: Method, timings: Timings, rate: float) -> dict[Run, StepColumns]:
    """Return each seed's columns at a bandwidth. Seeds with equal times at all other bandwidths share a simulation."""
    simulated: dict[bytes, Column] = {}
    retimed: dict[Run, StepColumns] = {}
    for run in method.runs:
        key = b"".join(timings.steps[run][known]["simulated_seconds"].tobytes() for known in timings.common)
        if key not in simulated:
            simulated[key] = _simulate_seconds(run, timings, rate)
        retimed[run] = {**run.steps, "simulated_seconds": simulated[key]}
    return retimed


def _simulate_seconds(run: Run, timings: Timings, rate: float) -> Column:
    """Return a run's cumulative seconds at a bandwidth: [steps]. Raise InputError if it cannot be retimed here."""
    if run.budgets or not run.finished:
        raise InputError(f"{run.label} is not one finished recording")
    # The stored times of each run may be those of its own network, or of one that it was retimed on.
    stored = timings.steps[run][timings.common[0]]
    conditions = next((one.conditions for one in run.retimed if one.steps is stored), run.conditions)
    with reject_time_overflow(run.path):
        settings = override(read_timing_config(run.path), {**conditions, "network.bandwidth": rate})
        steps = read_repeated_steps(run.path, settings, run.summary)
        log = steps.recording.stored
        if isinstance(log, EventLog) and sum(map(len, log.wave_indices)) > MAX_WAVES:
            raise InputError(f"{run.label} has more than {MAX_WAVES} waves")
        seconds = steps.simulate_times(settings)[0]["simulated_seconds"]
    if len(seconds) != len(stored["simulated_seconds"]):
        raise InputError(f"the recording of {run.label} does not match its steps")
    return seconds
