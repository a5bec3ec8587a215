"""The bandwidth that a recorded run needs to reach a given compute utilization, as tabulated in the DiLoCo papers.

Compute utilization is the fraction of simulated time, over all recorded steps, that workers spend in the model's
forward and backward passes (Douillard et al. 2025, Streaming DiLoCo, arXiv 2501.18512). Optimizer and compression work
is excluded, so a wasteful method never appears to need less bandwidth. Only ``network.bandwidth`` is varied.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.machine.parallel_calls import start_call
from simdist._src.base.machine.progress_bars import track
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.compute.useful_work import useful_seconds
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.simulation.event_step_times import EventStepTimes
from simdist._src.reports.summary_tables.utilization import (
    SLOWDOWN_TARGETS,
    UTILIZATION_TARGETS,
    UtilizationCurve,
    UtilizationTable,
)
from simdist._src.runs.replay.bandwidth_curve import BandwidthCurve
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import RoutingCache, open_recording
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.retime.inputs import (
    list_read_folders,
    read_recording,
    read_repeated_steps,
    read_shown_config,
    reject_time_overflow,
)
from simdist._src.runs.scenario.link_rates import depends_on_bandwidth
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions, check_overlap_source
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.launched_scripts import is_launched
from simdist._src.runs.storage.migration.recordings import lacks_costs
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.timing_builders import build_compute, build_step_simulator

#: Bandwidths in bit/s at which every run is simulated, two per decade. At the highest, only latency matters.
BANDWIDTH_GRID = tuple(10.0 ** (half / 2) for half in range(6, 31))
#: The corresponding speed multipliers, for networks whose links have individual rates.
SPEED_GRID = tuple(10.0 ** (half / 2) for half in range(-8, 11))
#: A network on which all communication is instantaneous.
INSTANT_NETWORK = {"topology": "star", "bandwidth": 1e24, "latency": 0.0}
#: A step that is less than this factor longer than on an instantaneous network is not limited by the network.
BOTTLENECK_FACTOR = 1.05
#: The bisection finds bandwidths to within 1%.
SEARCH_TOLERANCE = 1.01
#: A launched script is left out if a search, which simulates it up to 80 times, needs more steps and more waves.
MAX_SCRIPT_STEPS, MAX_SCRIPT_WAVES = 10, 10_000
#: The same for a launch with ``--shapes-only``, whose few steps may have very many ranks.
MAX_SHAPES_ONLY_WAVES = 30_000


def tabulate_method_utilization(comparison: Comparison, changes: Mapping[str, Any] | None = None) -> UtilizationTable:
    """Return the utilization table for the first seed of each method in ``comparison``."""
    runs = [replace(run, label=label) for label, run in comparison.first_runs.items()]
    reads = None if changes else list_read_folders(runs)  # overrides may name files or code
    return start_call(partial(tabulate_utilization, runs, changes), reads, forks=False)()


@disable_full_gc()
def tabulate_utilization(runs: Sequence[Run], changes: Mapping[str, Any] | None = None) -> UtilizationTable:
    """Return step time and compute utilization as a function of bandwidth for each finished run.

    Runs with identical operations and timing settings are simulated once.

    Args:
        changes: overrides for keys under ``network``, ``compute`` and ``overlap``.

    Raises:
        InputError: if ``changes`` has other keys or invalid values.
    """
    changes = changes or {}
    check_timing_keys(changes)
    rows: list[UtilizationCurve] = []
    left_out: dict[str, str] = {}
    workloads, without_costs = set[str](), list[str]()
    curves: dict[tuple[tuple[StepOps, ...], str], UtilizationCurve] = {}
    given = {key: [value] for key, value in changes.items()}
    with block_scenario_imports(changes):
        for run in track(runs, "Finding the required bandwidths"):
            try:
                with reject_time_overflow(run.path):
                    scenario = override(read_shown_config(run, given), changes)
                    check_overlap_source(scenario.overlap, run.launched)
                    program = read_recording(run.path, scenario)
                    if get_repetition(run.summary).added_steps:
                        curve, program = _analyze_repeated_run(scenario, run), ()
                    elif isinstance(program, EventLog):
                        curve = _analyze_event_run(scenario, program, run)
                        program = (tuple(program.waves),)
                    else:
                        # Use repr() because settings may contain unhashable lists.
                        sections = (scenario.mesh, scenario.network, scenario.compute, scenario.overlap)
                        key = (program, repr(sections))
                        if key not in curves:
                            curves[key] = _analyze_lockstep_run(scenario, program)
                        curve = curves[key]
            except InputError as error:
                left_out[run.label] = str(error)
                continue
            workload, samples = _describe_workload(run.scenario, scenario.mesh.shape.per_stage.workers)
            workloads.add(workload)
            if program and lacks_costs(program):
                without_costs.append(run.label)
            samples = read_mean_batch_size(run) or samples
            rows.append(replace(curve, label=run.label, samples=samples, stages=scenario.mesh.stages))
    if changes and not rows and left_out:
        label, reason = next(iter(left_out.items()))
        raise InputError(f"{label}: {reason}")
    overrides = [f"{key}={value}" for key, value in changes.items()]
    units = {str(run.summary.get("loss_unit")) for run in runs}
    counts_text = units in ({"nats per token"}, {"nats per byte"})
    unit = f"{units.pop().removeprefix('nats per ')}s" if counts_text else "examples"
    return UtilizationTable(rows, left_out, overrides, len(workloads) <= 1, without_costs, unit)


def _describe_workload(scenario: Mapping[str, Any], workers: int) -> tuple[str, float]:
    """Return a string that identifies the workload, and the global batch size for comparing runs of that workload."""
    if is_launched(scenario):  # only the same command on as many ranks is known to have the same batch size
        return repr([workers, *map(scenario["launch"].get, ("script", "version", "args"))]), 1.0
    workload = dict(scenario.get("workload") or {})
    batch = workload.pop("batch", 1)
    if not isinstance(batch, int | float):
        workload["batch"], batch = batch, 1
    return repr(sorted(workload.items())), float(batch * workers * scenario.get("accumulate", 1))


def _analyze_lockstep_run(scenario: Conditions, program: Sequence[StepOps]) -> UtilizationCurve:
    recording = open_recording(program)
    cache = RoutingCache()

    def seconds(under: Conditions) -> float:
        return cache.replay(recording, under, shortcuts=True).step_seconds

    compute = build_compute(scenario, is_mean=recording.is_cycle)
    useful = useful_seconds(program, compute) / max(1, len(program))
    return _analyze_run(scenario, useful, seconds, BottleneckFinder(recording))


def _check_launch_size(run: Run, times: EventStepTimes, scenario: Conditions) -> None:
    if "peak_memory" in run.summary and times.count_simulated_waves(scenario) > MAX_SHAPES_ONLY_WAVES:
        raise InputError("a search over bandwidths would take minutes for so many ranks; use `simdist retime`")


def _analyze_event_run(scenario: Conditions, log: EventLog, run: Run) -> UtilizationCurve:
    # On links whose rates vary over time, early steps do not represent later ones.
    exact = scenario.network.network(scenario.workers).varies
    steps = len(run.steps["step"])
    times = EventStepTimes(log, steps, exact, scenario.mesh.stages, run.launched)
    is_long_script = run.launched and times.simulated_steps > MAX_SCRIPT_STEPS
    if is_long_script and times.count_simulated_waves(scenario) > MAX_SCRIPT_WAVES:
        raise InputError(
            f"the script's steps do not repeat soon enough, so a search would simulate {times.simulated_steps} steps "
            "at each bandwidth; use `simdist retime`, or launch a shorter run"
        )
    _check_launch_size(run, times, scenario)
    useful = times.useful_seconds(build_compute(scenario, times.recording.is_cycle))
    if run.launched and not useful:
        raise InputError("no forward or backward pass of the script took any time, so its utilization is undefined")
    finder = BottleneckFinder(times.recording, run.summary, times.simulated_steps)
    curve = _analyze_run(scenario, useful, times.step_seconds, finder)
    return replace(curve, extrapolated_from=times.simulated_steps if times.simulated_steps < steps else None)


def _analyze_repeated_run(scenario: Conditions, run: Run) -> UtilizationCurve:
    if scenario.network.network(scenario.workers).varies:
        raise InputError("its link rates vary over time, so its recorded steps do not stand for the others")
    if run.summary["repetition"]["sampled"]:
        raise InputError("its steps do not repeat, so a search would simulate a long sample at each bandwidth")
    steps = read_repeated_steps(run.path, scenario, run.summary)
    compute = build_compute(scenario, is_mean=True)
    recorded = run.summary["steps"] - steps.repetition.added_steps
    if isinstance(log := steps.recording.stored, EventLog):
        times = EventStepTimes(log, recorded, exact=True)
        _check_launch_size(run, times, scenario)
        useful = times.useful_seconds(compute)
    else:
        useful = steps.recording.sum_useful_seconds(compute, scenario.mesh.shape) / recorded
    curve = _analyze_run(scenario, useful, steps.estimate_step_seconds, BottleneckFinder(steps.recording, run.summary))
    return replace(curve, extrapolated_from=recorded)


def _analyze_run(
    scenario: Conditions, useful: float, seconds: Callable[[Conditions], float], finder: BottleneckFinder
) -> UtilizationCurve:
    """Return a run's mean step time by bandwidth, and any other link setting that caps its compute utilization.

    Args:
        useful: mean seconds per step in forward and backward passes.
        seconds: returns the mean step time under the given timing settings.

    Raises:
        InputError: if no computation is labeled as forward or backward.
    """
    if not useful:
        raise InputError(
            'got a run with no computation labeled "forward" or "backward", so its compute utilization is undefined; '
            'expected a schedule that labels both passes: worker.labelled("forward", unit).compute(...)'
        )

    free = seconds(override(scenario, {"network": INSTANT_NETWORK}))
    if build_step_simulator(scenario).network.varies:
        needed, within = (dict.fromkeys(levels, math.nan) for levels in (UTILIZATION_TARGETS, SLOWDOWN_TARGETS))
        return UtilizationCurve("", useful, free, {}, needed, within, own_network_seconds=seconds(scenario))
    network = scenario.network
    extremes = (BANDWIDTH_GRID[0], BANDWIDTH_GRID[-1])
    varies_speed = network.has_own_links or not depends_on_bandwidth(network, scenario.workers, extremes)
    grid = SPEED_GRID if varies_speed else BANDWIDTH_GRID

    def at(value: float) -> Conditions:
        changes = {"network.speed": (network.speed or 1.0) * value} if varies_speed else {"network.bandwidth": value}
        return override(scenario, changes)

    result = search_bandwidths(skip_linear_ranges(lambda value: seconds(at(value)), grid), useful, free, grid=grid)
    if varies_speed:
        return replace(result, over="speed")
    if None not in result.needed.values() or result.curve[BANDWIDTH_GRID[-1]] < BOTTLENECK_FACTOR * free:
        return result
    bottleneck = finder.find(at(BANDWIDTH_GRID[-1]))
    return result if bottleneck.limit in ("compute", "waiting") else replace(result, limiting_settings=bottleneck.cause)


def skip_linear_ranges(seconds: Callable[[float], float], grid: Sequence[float] | None = None) -> BandwidthCurve:
    """Return a function like ``seconds`` that interpolates wherever the time is linear in 1 / bandwidth.

    Args:
        grid: the bandwidths that will be asked for first. Defaults to :data:`BANDWIDTH_GRID`.
    """
    curve = BandwidthCurve(seconds)
    curve.tabulate(grid or BANDWIDTH_GRID)
    return curve


def search_bandwidths(
    seconds: Callable[[float], float],
    useful: float,
    free: float,
    targets: Sequence[float] = UTILIZATION_TARGETS,
    longer: Sequence[float] = SLOWDOWN_TARGETS,
    grid: Sequence[float] | None = None,
) -> UtilizationCurve:
    """Find the lowest bandwidth that achieves each given compute utilization and stays within each given slowdown.

    Step time is not monotonic in bandwidth, because algorithm selection changes and collectives can contend. A target
    therefore counts as met at a bandwidth only if it is also met at every higher bandwidth that was tried.

    Args:
        seconds: function from a bandwidth in bit/s to the step time.
        useful, free: seconds per step in forward and backward passes, and step time with instantaneous communication.
        targets: compute utilizations to reach.
        longer: allowed slowdowns, as fractions of the step time with instantaneous communication.
        grid: bandwidths that are always tried. Defaults to :data:`BANDWIDTH_GRID`.
    """
    curve = {bandwidth: seconds(bandwidth) for bandwidth in grid or BANDWIDTH_GRID}
    needed = {target: _find_min_bandwidth(seconds, curve, useful / target) for target in targets}
    within = {share: _find_min_bandwidth(seconds, curve, free * (1 + share)) for share in longer}
    return UtilizationCurve("", useful, free, dict(sorted(curve.items())), needed, within)


def _find_min_bandwidth(seconds: Callable[[float], float], curve: dict[float, float], most: float) -> float | None:
    """Bisect for the lowest bandwidth at and above which a step takes at most ``most`` seconds, or return None.

    ``seconds`` maps a bandwidth to the step time. Every bandwidth tried is added to ``curve`` with its step time.
    """
    missed = [bandwidth for bandwidth, taken in curve.items() if taken > most]
    if not missed:
        return min(curve)
    low = max(missed)
    high = min((bandwidth for bandwidth in curve if bandwidth > low), default=None)
    while high is not None and high > low * SEARCH_TOLERANCE:
        middle = math.sqrt(low * high)
        curve[middle] = seconds(middle)
        low, high = (low, middle) if curve[middle] <= most else (middle, high)
    return high
