"""Comparisons whose missing times are simulated in memory, without writing retimings."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from simdist.communication.event_log import EventLog
from simdist.errors import InputError, SimdistError
from simdist.files.import_trust import block_scenario_imports
from simdist.results.compare.comparison import Comparison, compare
from simdist.results.compare.fastest_ranges import collect_time_curves, find_fastest_ranges
from simdist.results.compare.interpolation import bound_seconds_below, interpolate_seconds
from simdist.results.compare.labels import join_labels
from simdist.results.compare.methods import Method
from simdist.results.compare.missed_targets import compare_at_shared_loss
from simdist.results.compare.timings import Timings, key_without_bandwidth
from simdist.results.config_diff import flatten_config
from simdist.results.io.run_reader import Retiming, Run, StepColumns, get_bandwidth
from simdist.results.io.schemas import Column
from simdist.runs.retime.inputs import read_repeated_steps, read_timing_config, reject_time_overflow
from simdist.runs.retime.required_bandwidth import BOTTLENECK_FACTOR
from simdist.scenario.link_rates import UNLIMITED_WINDOW, depends_on_bandwidth
from simdist.scenario.overrides import S, override

#: Bandwidths in bit/s at which runs with imported losses are shown, unless they were retimed.
DEFAULT_BANDWIDTHS = (1e8, 3e8, 1e9, 3e9, 1e10, 3e10, 1e11, 4e11)
#: the most bandwidths that are added for one target
MAX_PROBES = 8
#: An event-driven run with more waves over all workers is not retimed, because each bandwidth would take seconds.
MAX_WAVES = 200_000
#: Away from the crossovers, a method is retimed if it could beat the fastest by this factor.
_HIDDEN_LEAD = 1.05


def build_comparison(
    paths: Sequence[Path], target: float | str | None = None, by: Sequence[str] | None = None, trusted: Any = ()
) -> Comparison:
    """Compare the runs below ``paths``, with a one-site baseline, and retime imported curves and crossovers.

    Args:
        target, by: see :func:`simdist.results.compare.comparison.compare`.
        trusted: the settings, as plain data, with which this process has trained the runs. Only then may their own
            models and classes be loaded, which a plan for one site needs.
    """
    with block_scenario_imports(trusted):
        comparison = compare(paths, target, by, _add_bandwidths)
        comparison = _add_one_site(replace(comparison, notes=_check_window(comparison)), bool(trusted))
        comparison = replace(comparison, timings=refine_crossovers(comparison))
        if shared := compare_at_shared_loss(comparison):
            comparison = replace(comparison, timings=refine_crossovers(shared))
        return comparison


def _add_one_site(comparison: Comparison, trusted: bool) -> Comparison:
    """Plan the synchronous methods that cross the slow links on one site, or note why that is impossible."""
    if not comparison.target.exists or len(comparison.shown) * len(comparison.timings.common) < 2:
        return comparison
    slow = comparison.traffic.get("slow-link", {})
    runs = {label: run for label, run in comparison.first_runs.items() if slow.get(label) and _can_leave_sites(run)}
    if not runs:
        return comparison
    from simdist.runs.estimate.one_site_run import is_exact, plan_one_site  # loads torch
    from simdist.runs.launch.one_site import simulate_one_site
    from simdist.scenario import Scenario

    alone = {}
    obstacles = {}
    for label, run in runs.items():  # also those that miss the target, because the page offers easier ones
        if (run.saved.get("compression") or {}).get("replicas"):  # not exact, whether or not its code can be loaded
            continue
        try:
            if run.launched:
                if times := simulate_one_site(run, _apply_conditions(read_timing_config(run.path), comparison)):
                    alone[label] = times
                continue
            if run.summary.get("unequal_batches"):
                raise InputError("a plan does not know the shapes of its batches")
            if run.saved["workload"].get("model") and not trusted:
                raise InputError("reports load no model's code or files")
            scenario = _apply_conditions(Scenario.from_dict(run.saved), comparison)
            if is_exact(scenario):
                alone[label] = plan_one_site(scenario)
        except SimdistError as error:
            obstacles[label] = str(error).partition(";")[0]
    # A method without slow-link bytes already is a run on one site.
    return replace(comparison, alone=alone, one_site_obstacles=obstacles if all(slow.values()) else None)


def _can_leave_sites(run: Run) -> bool:
    """Return whether a run has several replicas or stages, and data that any of them could read."""
    settings = flatten_config(run.scenario)
    is_planned = run.finished and not run.scenario_edited and (run.path / "program.json").is_file()
    is_spread = any(settings.get(key, 1) != 1 for key in ("mesh.replicas", "mesh.stages"))
    return is_planned and is_spread and not settings.get("workload.partition.name")


def _check_window(comparison: Comparison) -> list[str]:
    """Return a note if the TCP window, which long links have by default, limits an imported run at any bandwidth."""
    limited = []
    for label, run in comparison.first_runs.items():
        if not (run.imported and comparison.timings.common):
            continue
        steps = comparison.timings.steps[run][comparison.timings.common[-1]]
        if steps["simulated_seconds"][-1] > BOTTLENECK_FACTOR * steps["compute_seconds"].sum():
            with suppress(InputError), reject_time_overflow(run.path):
                fastest = _apply_conditions(read_timing_config(run.path), comparison)
                seconds = read_repeated_steps(run.path, fastest, run.summary).estimate_step_seconds
                if seconds(fastest) > BOTTLENECK_FACTOR * seconds(
                    override(fastest, {"network.window": UNLIMITED_WINDOW})
                ):
                    limited.append(label)
    note = (
        f"At the highest bandwidth, the TCP window limits {join_labels(limited)}. For tuned connections, plan again "
        "with --set network.window=1GB."
    )
    return [note] if limited else []


def _apply_conditions(settings: S, comparison: Comparison) -> S:
    """Return a run's settings with the network and devices of the comparison, at its highest bandwidth."""
    timings = comparison.timings
    return override(settings, {**(timings.conditions or {}), "network.bandwidth": timings.common[-1]})


def _add_bandwidths(runs: Sequence[Run]) -> list[Run]:
    own = {rate for run in runs if (rate := get_bandwidth(run.conditions))}
    retimed = {one.bandwidth for run in runs for one in _list_own_retimings(run)}
    # Bandwidths that the user chose on another network must not be outnumbered by added ones.
    chosen = any(one.bandwidth not in own for run in runs for one in run.retimed)
    rates = own | (retimed if chosen else {*DEFAULT_BANDWIDTHS})
    return [_retime(run, rates) if run.imported else run for run in runs]


def _list_own_retimings(run: Run) -> list[Retiming]:
    """Return the retimings that differ from the run only in bandwidth."""
    key = key_without_bandwidth(run.conditions)
    return [one for one in run.retimed if key_without_bandwidth(one.conditions) == key]


def _retime(run: Run, rates: Collection[float]) -> Run:
    known = {get_bandwidth(run.conditions), *(one.bandwidth for one in _list_own_retimings(run))}
    missing = [rate for rate in rates if rate not in known]
    added = []
    if None in known or not missing:
        return run
    # The report says why a run cannot be simulated, next to its utilization.
    with suppress(InputError), reject_time_overflow(run.path):
        saved = read_timing_config(run.path)
        if saved.network.network(saved.workers).varies or not depends_on_bandwidth(
            saved.network, saved.workers, (1e3, 1e15)
        ):
            return run
        steps = read_repeated_steps(run.path, saved, run.summary)
        for rate in missing:
            columns, sample = steps.simulate_times(override(saved, {"network.bandwidth": rate}))
            conditions = {**run.conditions, "network": {**run.conditions["network"], "bandwidth": rate}}
            added.append(Retiming(run.path, rate, conditions, {**run.steps, **columns}, estimated_from_steps=sample))
    return replace(run, retimed=tuple(sorted((*run.retimed, *added), key=lambda one: one.bandwidth)))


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
