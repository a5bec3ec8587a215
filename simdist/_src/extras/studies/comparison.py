"""Construction of a report's comparison, whose missing times are simulated in memory."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.machine.parallel_calls import start_call
from simdist._src.base.machine.progress_bars import track
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.studies.report_cache import LINK_MAP, ONE_SITE, load_or_compute, load_or_start
from simdist._src.extras.studies.second_size import start_second_size
from simdist._src.reports.compare.assumptions import format_changes, list_changes, split_request
from simdist._src.reports.compare.comparison import Alternative, Comparison, add_folder_context, compare_by_rung
from simdist._src.reports.compare.link_map import LinkMap
from simdist._src.reports.compare.loss_metrics import Target
from simdist._src.reports.compare.one_site import list_redundant_on_one_site
from simdist._src.reports.compare.planned_studies import TOY_TARGET_RULE, read_study_plan
from simdist._src.reports.compare.winners import count_choices
from simdist._src.reports.page.experiment_summary import describe_latency
from simdist._src.reports.simulation.alignment import compare_alike, list_retimed_folders
from simdist._src.reports.simulation.alternatives import list_alternatives
from simdist._src.reports.simulation.crossovers import refine_crossovers
from simdist._src.reports.simulation.link_map import map_links
from simdist._src.reports.simulation.one_site_plan import OneSitePlan
from simdist._src.reports.simulation.report_bottlenecks import find_bottlenecks
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.resume_validation import TIMING_SECTIONS
from simdist._src.runs.retime.inputs import list_read_folders
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.batch_sizes import read_mean_batch_size
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.run_reader import Run

#: the most points of a requested grid, other than the first, under which the conclusion is tested
MAX_REQUESTED_ALTERNATIVES = 6


@disable_full_gc()
def build_comparison(
    paths: Sequence[Path],
    target: float | str | None = None,
    by: Sequence[str] | None = None,
    trusted: Any = (),
    *,
    retime: Mapping[str, list[Any]] = {},
    requested: Sequence[Path] = (),
    given: Collection[str] = (),
    explained: bool = False,
) -> Comparison:
    """Compare the runs below ``paths`` with each other and with one site alone.

    Runs with several rungs are compared per rung, unless ``by`` is given. The result is then the comparison of the
    largest rung, with all of them in :attr:`Comparison.rungs`.

    Args:
        target, by: see :func:`simdist._src.reports.compare.comparison.compare`.
        trusted: the settings, as plain data, with which this process has trained the runs. Only then may their own
            models and classes be loaded, which a plan for one site needs.
        retime: the grid at which the user has just had the runs retimed, which takes precedence over stored retimings.
            If it varies more than the bandwidth, one point gives the times, and the others are alternatives.
        requested: the same as the folders of retimings, if there is no grid.
        given: the keys of that request. Like those of ``retime`` and ``by``, they are not changed for equal conditions.
        explained: whether to find the bottlenecks, and test the conclusion under other assumptions, on other
            links and at a sweep's ``at_size``.
    """
    kept = {*given, *retime, *(by or ())}
    #: By the runs of a race, its comparisons under the other points of the request.
    requests: dict[tuple[Run, ...], list[Callable[[], Comparison]]] = {}

    def compare_race(runs: Sequence[Run], roots: Sequence[Path]) -> Comparison:
        """Compare ``runs``, which lie below ``roots``, in one race."""
        simulator = RunSimulator()

        def compare_retimings(folders: Sequence[Path]) -> Comparison:
            comparison = compare_alike(runs, target, by, folders, simulator, kept)
            return refine_crossovers(_add_one_site(comparison, simulator, bool(trusted)), simulator)

        first, *others = split_request(runs, list_retimed_folders(runs, retime) or requested) or [[]]
        comparison = add_folder_context(compare_retimings(first), roots)
        requests[tuple(comparison.runs)] = [partial(compare_retimings, folders) for folders in others]
        return comparison

    def refine_size(size: Comparison) -> Comparison:
        """Simulate what the comparison on one number of workers does not inherit from the races."""
        simulator = RunSimulator()
        if len(size.alone) < len(size.shown):
            size = _add_one_site(size, simulator, bool(trusted))
        return refine_crossovers(size, simulator)

    with block_scenario_imports([trusted, to_plain_data(dict(retime), Conditions.kinds)]):
        add_second_size = start_second_size(paths, target, by, bool(trusted)) if explained else None
        whole = compare_by_rung(paths, by, compare_race)
        planned = read_study_plan(whole.runs)
        if planned and planned.cluster and target is None and not (retime or requested or whole.rungs):
            whole = replace(whole, target=Target(math.nan, whole.target.kind, TOY_TARGET_RULE), baseline_target=None)
        if add_second_size is not None:
            add_link_map = start_link_map(whole)
            waits = {rung: _start_explaining(race, requests[tuple(race.runs)]) for rung, race in whole.rungs.items()}
            if rungs := {rung: wait() for rung, wait in waits.items()}:
                largest = [*rungs.values()][-1]
                whole = replace(largest, rungs=rungs, unfinished=whole.unfinished, by_workers=whole.by_workers)
            else:
                whole = _start_explaining(whole, requests[tuple(whole.runs)])()
            whole = add_second_size(add_link_map(whole))
        by_workers = {
            title: {workers: refine_size(size) for workers, size in sizes.items()}
            for title, sizes in whole.by_workers.items()
        }
    return replace(whole, by_workers=by_workers) if by_workers else whole


def start_link_map(comparison: Comparison) -> Callable[[Comparison], Comparison]:
    """Start simulating other links on another core or node, if several choices compete.

    Returns:
        A function that adds their times to the comparison, or else the reason why there are none.
    """
    if comparison.lacks_losses or count_choices(comparison) < 2:
        return lambda completed: completed

    def start() -> Callable[[], LinkMap]:
        wait = start_call(partial(_map_or_explain, comparison), list_read_folders(comparison.shown_runs))

        def get_map() -> LinkMap:
            if isinstance(result := wait(), str):
                raise InputError(result)
            return result

        return get_map

    labels = [(method.label, len(method.runs)) for method in comparison.shown]
    inputs = [labels, repr(comparison.target), comparison.timings.common]
    load = load_or_start(LINK_MAP, comparison.shown_runs, inputs, start)

    def add(completed: Comparison) -> Comparison:
        try:
            return replace(completed, link_map=load())
        except InputError as error:
            return replace(completed, link_obstacle=str(error).partition(";")[0])

    return add


def _map_or_explain(comparison: Comparison) -> LinkMap | str:
    """Return an obstacle instead of raising it, for which the simulations would be repeated in the caller's process."""
    try:
        return map_links(comparison)
    except SimdistError as error:
        return str(error)


def _start_explaining(
    comparison: Comparison, requested: Sequence[Callable[[], Comparison]]
) -> Callable[[], Comparison]:
    """Start the simulations that explain a conclusion, and return a function that waits for them.

    Its comparison has the bottlenecks, and the conclusion under the other requested settings and the usual assumptions.
    """
    reads = list_read_folders(comparison.shown_runs)
    has_choices = count_choices(comparison) > 1
    wait = start_call(partial(find_bottlenecks, comparison), reads, forks=has_choices)

    def add_bottlenecks() -> Comparison:
        bottlenecks, notes = wait()
        return replace(comparison, bottlenecks=bottlenecks, notes=[*comparison.notes, *notes])

    if not has_choices:
        return add_bottlenecks
    list_usual = start_call(partial(list_alternatives, comparison), reads, forks=False)

    def finish() -> Comparison:
        asked = [_describe_requested(comparison, compare()) for compare in requested[:MAX_REQUESTED_ALTERNATIVES]]
        if omitted := len(requested[MAX_REQUESTED_ALTERNATIVES:]):
            obstacle = f"a report tests at most {MAX_REQUESTED_ALTERNATIVES}"
            asked.append(Alternative(f"with {omitted} more of the requested settings", {}, None, obstacle))
        usual = [
            usual
            for usual in list_usual()
            if not (usual.changes and any(usual.changes.items() <= other.changes.items() for other in asked))
        ]
        return replace(add_bottlenecks(), alternatives=[*asked, *usual])

    return finish


def _describe_requested(comparison: Comparison, other: Comparison) -> Alternative:
    """Return another point of the requested grid as an alternative to ``comparison``."""
    changes: Mapping[str, Any] = list_changes(comparison.runs[0].conditions, other.runs[0].conditions)
    changes = {key: value for key, value in changes.items() if key != "network.bandwidth" and value is not None}
    name = f"with {', '.join(format_changes(changes)) or 'the other requested settings'}"
    if [*changes] == ["network.latency"] and (latency := describe_latency(other)):
        name = f"at {latency}"
    elif "network.latency" in changes and (latency := describe_latency(other)):
        name += f", at {latency}"
    if [*other.first_runs] != [*comparison.first_runs] or other.timings.common != comparison.timings.common:
        return Alternative(name, changes, None, "it has other methods or bandwidths")
    return Alternative(name, changes, other)


def _add_one_site(comparison: Comparison, simulator: RunSimulator, trusted: bool) -> Comparison:
    """Plan the methods that cross the slow links on one site, or note why that is impossible."""
    if not comparison.target.exists or len(comparison.shown) * len(comparison.timings.common) < 2:
        return comparison
    slow = comparison.data.traffic.get("slow-link", {})
    runs = {label: run for label, run in comparison.first_runs.items() if slow.get(label) and _can_leave_sites(run)}
    for label in list_redundant_on_one_site({label: run.scenario for label, run in runs.items()}):
        del runs[label]
    if not runs:
        return comparison
    alone = {}
    obstacles = {}
    # Also those that miss the target, because the page offers easier ones.
    for label, run in track(runs.items(), "Planning one site alone"):
        try:
            settings = override(simulator.read_settings(run), {"network.bandwidth": comparison.timings.common[-1]})
            if run.launched:
                from simdist._src.extras.launcher.driver.one_site import simulate_one_site  # loads torch

                if times := simulate_one_site(run, settings):
                    alone[label] = times
                continue
            if run.summary.get("unequal_batches") or read_mean_batch_size(run) is not None:
                raise InputError("a plan does not know the shapes of its batches")
            if run.saved["workload"].get("model") and not trusted:
                raise InputError("reports load no model's code or files")
            record = partial(_record_alone, run, settings)
            alone[label] = load_or_compute(ONE_SITE, [run], settings.network.bandwidth, record).simulate()
        except SimdistError as error:
            obstacles[label] = str(error).partition(";")[0]
    # A method without slow-link bytes already is a run on one site.
    return replace(comparison, alone=alone, one_site_obstacles=obstacles if all(slow.values()) else None)


def _record_alone(run: Run, settings: Conditions) -> OneSitePlan:
    # The planner would find this too, but only after seconds of imports.
    largest = max(Counter(settings.network.network(settings.workers).islands).values())
    if largest < settings.workers // (settings.mesh.replicas * settings.mesh.stages):
        raise InputError("a replica's workers do not fit one site")
    from simdist._src.extras.planner.one_site_run import record_one_site  # loads torch
    from simdist._src.runs.scenario import Scenario

    # One site needs no compression between replicas, so a user's compressor need not be loaded.
    compression = {**(run.saved.get("compression") or {}), "replicas": None}
    scenario = Scenario.from_dict({**run.saved, "compression": compression})
    return record_one_site(override(scenario, {key: getattr(settings, key) for key in TIMING_SECTIONS}))


def _can_leave_sites(run: Run) -> bool:
    """Return whether a run has several replicas or stages, all trusted, and data that any of them could read."""
    settings = flatten_config(run.scenario)
    is_planned = run.finished and not run.scenario_edited and (run.path / "program.json").is_file()
    is_spread = any(settings.get(key, 1) != 1 for key in ("mesh.replicas", "mesh.stages"))
    is_trusted = not (run.scenario.get("attack") or run.scenario.get("privacy"))
    return is_planned and is_spread and is_trusted and not settings.get("workload.partition.name")
