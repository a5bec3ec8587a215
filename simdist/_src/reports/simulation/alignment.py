"""Retiming in memory that puts the runs of a report on the same settings and bandwidths."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.timing.compute.settings import DEFAULT_MFU
from simdist._src.reports.compare.assumptions import find_subjects, flatten_assumptions, list_changes, select_retimings
from simdist._src.reports.compare.comparison import Comparison, compare_runs
from simdist._src.reports.compare.link_use import LinkUse
from simdist._src.reports.compare.timings import key_without_bandwidth, list_bandwidths
from simdist._src.reports.simulation.link_alignment import align_link_use
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.reports.simulation.unsent_averages import charge_unsent_averages
from simdist._src.runs.retime.inputs import read_timing_config
from simdist._src.runs.scenario.link_rates import depends_on_bandwidth
from simdist._src.runs.storage.labels import join_labels
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.sweep.grid import expand_grid

#: Bandwidths in bit/s at which runs with imported losses are shown, unless they were retimed.
DEFAULT_BANDWIDTHS = (1e8, 3e8, 1e9, 3e9, 1e10, 3e10, 1e11, 4e11)


def list_retimed_folders(runs: Sequence[Run], retime: Mapping[str, list[Any]]) -> list[Path]:
    """Return the folders that ``--retime`` has written for the runs."""
    folders: list[Path] = []
    for run in (run for run in runs if retime and (run.path / "retimed").is_dir()):
        points = expand_grid(read_timing_config(run.path, retime), retime)
        named = (run.path / "retimed" / point.name for point in points)
        folders += filter(Path.is_dir, named)
    return folders


def compare_alike(
    runs: Sequence[Run],
    target: float | str | None,
    by: Sequence[str] | None,
    requested: Sequence[Path],
    simulator: RunSimulator,
    given: Collection[str] = (),
) -> Comparison:
    """Compare runs under the requested or stored timing settings, and make equal the conditions that retiming can.

    These are the conditions of :func:`align_conditions`, and the bandwidths.

    Args:
        requested: see :func:`simdist._src.reports.compare.assumptions.select_retimings`.
        given: the dotted keys that the user has named. Their values stay, like those of stored retimings.
    """
    # A request for other settings alone keeps the bandwidths that the report would have had.
    is_one_point = 0 < len(requested) == len({folder.parent for folder in requested})
    kept = _list_rates(select_retimings(runs)) if is_one_point else []
    selected = _retime_unfinished(runs, select_retimings(runs, requested), simulator)
    runs, alignment, link_use = align_conditions(selected, simulator, given)
    rates = [*kept, *_list_rates(runs)]
    own = {run.bandwidth for run in runs}
    # Bandwidths that the user chose on another network must not be outnumbered by added ones.
    is_retimed = any(retimed.bandwidth not in own for run in runs for retimed in run.retimed)
    imported_rates = rates if is_retimed else [*rates, *DEFAULT_BANDWIDTHS]
    runs = [_add_bandwidths(run, imported_rates, simulator) if run.imported else run for run in runs]
    runs = [*map(charge_unsent_averages, runs)]
    comparison = compare_runs(runs, target, by)
    # Without a common bandwidth, each run's own may be deliberate, and the conclusion says that they differ.
    rates = [*kept, *_list_rates(comparison.shown_runs)] if comparison.timings.common else []
    if {*rates} - {*comparison.timings.common}:
        shown = {part.path for run in comparison.shown_runs for part in run.budgets or [run]}
        runs = [_add_bandwidths(run, rates, simulator) if run.path in shown else run for run in runs]
        comparison = compare_runs(runs, target, by)
    return replace(comparison, alignment=alignment, link_use=link_use)


def align_conditions(
    runs: Sequence[Run], simulator: RunSimulator, given: Collection[str]
) -> tuple[list[Run], str, dict[Path, LinkUse]]:
    """Give the runs one model of GPU time, one overlap policy and equally many connections on the slow links.

    No other step of a report changes a timing setting, so all its times are those of the returned runs.

    Args:
        given: the dotted keys that the user has named. Their values stay, like those of stored retimings.

    Returns:
        The runs, the sentences that say what was changed, and the link use of each folder.
    """
    chosen = {*given, *(key for run in runs for key in run.changes)}
    runs, gpu_sentence = _align_gpu_times(runs, simulator)
    runs, sentences, link_use = align_link_use(runs, simulator, chosen)
    return runs, " ".join([gpu_sentence, *sentences]).strip(), link_use


def _retime_unfinished(stored: Sequence[Run], selected: Sequence[Run], simulator: RunSimulator) -> list[Run]:
    """Retime the runs that ended early, which no command does, like the finished runs that had the same settings."""
    pairs = [*zip(stored, selected, strict=True)]
    models = {key_without_bandwidth(stored.conditions): shown for stored, shown in pairs if shown.changes}
    runs = [*selected]
    for at, (original, shown) in enumerate(pairs):
        if not (original.finished or shown.changes) and (
            model := models.get(key_without_bandwidth(original.conditions))
        ):
            with suppress(InputError):  # the conclusion then says that the runs differ
                changes = list_changes(original.conditions, model.conditions)
                runs[at] = simulator.apply_changes(original, changes, model.conditions)
    return runs


def _list_rates(runs: Sequence[Run]) -> list[float]:
    return [*{rate for run in runs for rate in list_bandwidths(run)}]


def _add_bandwidths(run: Run, rates: Sequence[float], simulator: RunSimulator) -> Run:
    if run.bandwidth is None or {*rates} <= {*list_bandwidths(run)}:
        return run
    # The report says why a run cannot be simulated, next to its utilization.
    with suppress(InputError):
        settings = simulator.read_settings(run)
        # No step stands for another if the rates vary over time, and an imported run may have millions.
        is_costly = run.imported and settings.network.network(settings.workers).varies
        if not is_costly and depends_on_bandwidth(settings.network, settings.workers, (1e3, 1e15)):
            return simulator.add_bandwidths(run, rates)
    return run


def _align_gpu_times(runs: Sequence[Run], simulator: RunSimulator) -> tuple[list[Run], str]:
    """Time all passes on a GPU at the default MFU if some runs have it, and return a sentence that says so.

    The reverse is not always possible, because a recording may not list its operators.
    """
    settings = {run: flatten_assumptions(run) for run in runs}
    devices = {config.get("compute.device") for config in settings.values() if config.get("compute.mfu") == DEFAULT_MFU}
    estimated = [
        run
        for run, flat in settings.items()
        if flat.get("compute.device") in devices and "compute.software" in flat and "compute.scale" not in flat
    ]
    if not estimated or "compute.software" in find_subjects(runs):
        return [*runs], ""
    aligned = {}
    try:
        for run in estimated:
            compute = {**run.conditions["compute"], "software": None}
            retimed = simulator.apply_changes(run, {"compute.mfu": DEFAULT_MFU}, {"compute": compute})
            aligned[run] = simulator.add_bandwidths(retimed, [*list_bandwidths(run)])
    except InputError:  # the conclusion then says that the runs differ
        return [*runs], ""
    who = join_labels((run.label for run in aligned), limit=3)
    verb = "is" if len(aligned) == 1 else "are"
    sentence = f"{who} {verb} retimed at compute.mfu={DEFAULT_MFU} instead of by compute.software, like the other runs."
    return [aligned.get(run, run) for run in runs], sentence
