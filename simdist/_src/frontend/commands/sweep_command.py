"""``simdist sweep`` and ``demo``: train every configuration, then optionally simulate other networks and report."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rich.console import Console

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.remote import is_url
from simdist._src.base.machine.progress_bars import show_progress_bars
from simdist._src.base.machine.terminal import get_width, print_notice, wrap
from simdist._src.base.settings.units import format_size, format_time
from simdist._src.extras.studies.budgets import expand_budgets, train_sweep
from simdist._src.extras.studies.second_size import build_cluster
from simdist._src.frontend.commands.options import SweepOptions
from simdist._src.frontend.commands.output import format_optional
from simdist._src.frontend.commands.sweep_preview import PREVIEW, SweepPreview
from simdist._src.reports.summary_tables.sweep import build_sweep_tables
from simdist._src.runs.progress import format_epsilon
from simdist._src.runs.retime.grids import count_networks, retime_trained
from simdist._src.runs.scenario import Sweep
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.runs.storage.staging import open_output, open_results
from simdist._src.runs.storage.step_columns import DETECTION_COLUMNS
from simdist._src.runs.sweep import runner
from simdist._src.runs.sweep.failures import format_failures
from simdist._src.runs.sweep.launcher import open_launcher, use_cluster
from simdist._src.runs.sweep.naming import LABEL, label_differences, shorten_keys
from simdist._src.runs.sweep.progress import SweepProgress
from simdist._src.runs.sweep.runner import PointOutcome
from simdist._src.runs.tracking.exporter import Exporter


def sweep_command(
    sweep: Sweep, out: str | None, options: SweepOptions, *, retime: Mapping[str, list[Any]], report: bool
) -> dict[str, Any]:
    """Run a sweep, print its results, and return each run's summary along with the report's data, if any.

    Args:
        out: a folder or URL; defaults to ``runs/NAME``.
        retime: network, compute or overlap keys, and the values under which to re-simulate every run's timing.
        report: whether to write the report and print its summary in place of the table of runs.

    Raises:
        InputError: if a setting is invalid, the folder holds other results, or a cluster or tracker is unavailable.
        RunError: if any run failed.
    """
    with ExitStack() as connection:
        return _run_and_report(sweep, out, options, retime, report, connection)


def _run_and_report(
    sweep: Sweep,
    out: str | None,
    options: SweepOptions,
    retime: Mapping[str, list[Any]],
    report: bool,
    connection: ExitStack,
) -> dict[str, Any]:
    points = runner.expand_sweep(sweep)
    scenarios = [point.scenario for point in points]
    networks = count_networks(scenarios, retime)
    budgeted = expand_budgets(points, sweep.budgets)
    if sweep.at_size is not None:
        build_cluster(sweep.at_size)  # fail before training
    out = out if out is not None else str(Path("runs") / sweep.name)
    with open_output(out, "sweep", print_notice) as place:
        # An invalid output fails at once, whereas connecting can take minutes.
        connection.enter_context(use_cluster(options.ray_address, options.parallel))
        with (
            open_launcher(scenarios, options.parallel, options.ray_address, publish=place.publish) as carry_out,
            SweepProgress(not options.quiet, apart=options.as_json) as board,
        ):
            export = Exporter(options.track, board.warn_once)

            preview = SweepPreview(scenarios, retime if report and not is_url(out) else {}, board.print_line)

            def publish(path: Path) -> None:
                export(path)
                place.publish(path)
                preview.add(path)

            if report:
                engines = ", ".join(dict.fromkeys(scenario.engine.name for scenario in scenarios))
                more = " and their token budgets" if sweep.budgets else ""
                board.print_line(f"Training {sweep.name} (runs: {len(points)}{more}, engine: {engines})")
            outcomes = train_sweep(sweep, place.local_folder, carry_out, board=board, publish=publish)
        failed = [outcome for outcome in outcomes if outcome.status == "failed"]
        if failed or options.verbose or not report:
            print_sweep_table(outcomes, place.local_folder, verbose=options.verbose)
            print(f"Sweep folder: {place.display(place.local_folder)}")
        if failed:
            named = format_failures(failed)
            raise RunError(f"{len(failed)} of {len(outcomes)} points failed; rerun the command to retry them:\n{named}")
        result = {
            "folder": place.display(place.local_folder),
            "points": [
                {"name": outcome.point.name, "status": outcome.status, "summary": outcome.summary}
                for outcome in outcomes
            ],
        }
    if not (retime or report):
        return result
    if report and options.parallel and (embedded := sys.modules.get("simdist._src.engines.ray.embedded")):
        embedded.stop_embedded()  # its idle processes would add to the memory of the report
    # For a URL, the copy above held only the metadata of runs that had already finished.
    with open_results(out, print_notice) as place, show_progress_bars(not options.quiet):
        for point in runner.match_renamed(budgeted, sweep, place.local_folder).values():
            runner.relabel(place.local_folder / point.name, point.scenario.label)
        if retime:
            then = ", then writing the report" if report else ""
            board.print_line(f"Retiming each run under {networks} network{'s' if networks > 1 else ''}{then}")
            runs = {place.local_folder / outcome.point.name: outcome.point.scenario for outcome in outcomes}
            for note in retime_trained(runs, retime):
                board.print_line(wrap(note))
        if report:
            from simdist._src.frontend.commands.report_command import report_command  # imports matplotlib

            board.print_line("" if retime else "Writing the report\n")
            trusted = [scenario.to_dict() for scenario in scenarios]
            data = report_command(
                [place.local_folder], None, shown=place.display, verbose=options.verbose, trusted=trusted, retime=retime
            )
            (place.local_folder / PREVIEW).unlink(missing_ok=True)
            return {**data, **result}
    return result


def print_sweep_table(outcomes: Sequence[PointOutcome], folder: Path, *, verbose: bool = False) -> None:
    """Print one row per run of the sweep in ``folder``; ``verbose`` adds wall time and total bytes."""
    keys = dict.fromkeys(key for outcome in outcomes for key in outcome.point.changes)
    changes = [{"steps": outcome.point.scenario.steps, **outcome.point.changes} for outcome in outcomes]
    titles = {**shorten_keys([*keys]), LABEL: "method"}
    columns = {titles[key]: label_differences([changed[key] for changed in changes]) for key in keys}
    show_status = verbose or any(outcome.status == "failed" for outcome in outcomes)
    detection = [name for name in DETECTION_COLUMNS if any(name in outcome.summary for outcome in outcomes)]
    has_graphs = any("spectral_gap" in outcome.summary for outcome in outcomes)
    private = any("privacy" in outcome.summary for outcome in outcomes)
    rows = []
    for index, outcome in enumerate(outcomes):
        summary = outcome.summary
        sent, steps = summary.get("sent_bytes_total"), summary.get("steps")
        results = {
            "slow-link bytes": format_optional(_read_slow_link_bytes(outcome, folder), _format_bytes),
            "total bytes": format_optional(sent / steps if steps and sent is not None else None, _format_bytes),
            "train loss": format_optional(summary.get("final_train_loss"), "{:.4f}".format),
            "val loss": format_optional(summary.get("final_val_loss"), "{:.4f}".format),
            "simulated": format_optional(summary.get("simulated_seconds"), format_time),
        }
        for name in detection:
            results[name.removeprefix("detection_")] = format_optional(summary.get(name), "{:.0%}".format)
        if has_graphs:
            results["spectral gap"] = format_optional(summary.get("spectral_gap"), "{:.3g}".format)
            results["consensus distance"] = format_optional(summary.get("final_replica_drift"), "{:.3g}".format)
        if private:
            results["epsilon"] = format_optional(summary.get("privacy", {}).get("epsilon"), format_epsilon)
        if verbose:
            results["wall"] = format_optional(summary.get("wall_seconds"), format_time)
            results["sent in all steps"] = format_optional(sent, _format_bytes)
        if show_status:
            results["status"] = outcome.status
        rows.append(({title: texts[index] for title, texts in columns.items()}, results))
    console = Console(width=get_width())
    console.print(*build_sweep_tables(rows, console.width))
    print(wrap("Bytes are per step, summed over all workers."))


def _read_slow_link_bytes(outcome: PointOutcome, folder: Path) -> float | None:
    recorded: float | None = outcome.summary.get("bottleneck_bytes_per_step")
    if recorded is not None or outcome.status == "failed":
        return recorded
    try:  # Runs saved by older versions lack the field; the reader derives it.
        return read_run(folder / outcome.point.name).bottleneck_bytes_per_step
    except InputError:
        return None


def _format_bytes(size: float) -> str:
    return format_size(size, digits=4)
