"""Generation of the self-contained HTML report and its figures from run or sweep folders."""

from __future__ import annotations

import base64
import gc
import gzip
import math
import operator
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from simdist._src.base.errors import format_command
from simdist._src.base.files.formats.markdown import escape_markdown
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.base.machine.parallel_calls import map_calls
from simdist._src.base.settings.units import format_rate, parse_rate
from simdist._src.base.url_redaction import redact_data
from simdist._src.reports.compare.assumptions import format_changes, list_shown_changes
from simdist._src.reports.compare.break_evens import choose_reference_method, find_break_evens
from simdist._src.reports.compare.budgets import get_budget_file
from simdist._src.reports.compare.comparison import Alternative, Comparison, compare
from simdist._src.reports.compare.margins import export_range
from simdist._src.reports.compare.missed_targets import list_misses
from simdist._src.reports.compare.one_site import OneSiteReference
from simdist._src.reports.compare.second_size import find_second_size
from simdist._src.reports.compare.target_stops import choose_target_stops
from simdist._src.reports.compare.timings import list_bandwidths
from simdist._src.reports.compare.winners import winners_hold
from simdist._src.reports.figures.comparison import ReportFigure, draw_all
from simdist._src.reports.figures.fastest_ranges import get_range_color
from simdist._src.reports.figures.scaling import SCALING_FIGURES
from simdist._src.reports.figures.style import FORMATS, assign_styles, render_figure
from simdist._src.reports.page.experiment_summary import define_labels, describe_experiment, describe_latency
from simdist._src.reports.page.explorer_data import (
    REPLACED_FIGURES,
    build_alternative_data,
    build_explorer_data,
    build_link_data,
    build_size_data,
    describe_stop,
)
from simdist._src.reports.page.headline import (
    build_conclusion,
    build_headline_table,
    state_conclusion,
)
from simdist._src.reports.page.report_folder import (
    FIGURES,
    LATEX_FILE,
    PAGE,
    add_figures,
    choose_rung_folder,
    replace_report,
)
from simdist._src.reports.page.scaling_conclusion import build_scaling_conclusions
from simdist._src.reports.page.template_loader import load_template
from simdist._src.reports.summary_tables.alternatives import AS_STATED, build_fastest_table
from simdist._src.reports.summary_tables.base import Table
from simdist._src.reports.summary_tables.baseline import baseline_table
from simdist._src.reports.summary_tables.bottlenecks import build_bottleneck_table, describe_bottlenecks
from simdist._src.reports.summary_tables.budgets import build_budget_table, build_loss_in_time_table
from simdist._src.reports.summary_tables.comparison import (
    build_condition_table,
    describe_one_site,
    mark_near_misses,
    method_table,
    setting_table,
    step_time_table,
    time_tables,
    tuning_table,
    winners_table,
)
from simdist._src.reports.summary_tables.ladder import build_ladder_table, describe_order, export_by_rung, stack_tables
from simdist._src.reports.summary_tables.latex_summary import format_main_table
from simdist._src.reports.summary_tables.losses_in_time import build_loss_by_bandwidth_table
from simdist._src.reports.summary_tables.partition import partition_table
from simdist._src.reports.summary_tables.runs import run_table
from simdist._src.reports.summary_tables.scaling import build_scaling_table, build_scaling_winner_table
from simdist._src.reports.summary_tables.timing_settings import build_timing_table
from simdist._src.reports.summary_tables.utilization import UtilizationTable
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.labels import find_differing_settings, join_labels
from simdist._src.runs.storage.run_reader import Run

__all__ = [
    "Comparison",
    "build_report_data",
    "build_tables",
    "compare",
    "write_figures",
    "write_report",
]

#: the first of these figures that can be drawn goes on the first screen
_LEAD_FIGURES = (
    "time_vs_bandwidth",
    "nu_vs_rank",
    "loss_by_rank",
    "loss_vs_time",
    "loss_vs_steps",
    "time_split",
)
#: These figures get a file too, as does the one on the first screen. The page has all figures.
_SAVED_FIGURES = ("time_vs_bandwidth", "time_at_two_sizes", "multiplier_vs_rungs", "time_vs_workers", "loss_vs_time")
_MAX_SETTING_COLUMNS = 6


@disable_full_gc()
def write_report(
    comparison: Comparison,
    folder: Path,
    used: UtilizationTable | None = None,
    figure_width: float | None = None,
    exports: Mapping[Path, bytes] = {},
) -> Path:
    """Write ``report.html`` and ``figures/``, with the main figures and the tables, and return the page's path.

    With several rungs, the page shows the largest, and links to those of the others in ``rungs/NAME``.

    Args:
        used: the plotted methods' compute utilization by bandwidth; None omits those tables and figures.
        figure_width: the width in inches at which the figures will be printed.
        exports: the contents of further files that are replaced together with the report.

    Raises:
        InputError: if the folder cannot be written. An earlier report is then unchanged.
    """
    files: dict[Path, bytes] = {}
    for rung, at_rung in [*comparison.rungs.items()][:-1]:
        files |= _build_files(at_rung, choose_rung_folder(folder, rung.name), None, figure_width)
        gc.collect()  # its figures
    return replace_report(folder, files | _build_files(comparison, folder, used, figure_width), exports)


def _build_files(
    comparison: Comparison, folder: Path, used: UtilizationTable | None, figure_width: float | None
) -> dict[Path, bytes]:
    """Return the contents of one page, its tables and its figures."""
    used = used or UtilizationTable([], {})
    figures = draw_all(comparison, used, figure_width)
    drawn = [figure.name for figure in figures if figure.figure is not None]
    lead = next((name for name in _LEAD_FIGURES if name in drawn), None)
    saved = {name: choose_format(figure_width) for name in drawn if name == lead or name in _SAVED_FIGURES}
    files, images = render_for_page(figures, saved, folder)
    tables = [f"{escape_markdown(table.title)}:\n\n{table.markdown()}\n" for table in build_tables(comparison, used)]
    texts = {"tables.md": "\n".join(tables), **(used.format_files() if used.rows else {})}
    texts[LATEX_FILE] = f"% \\usepackage{{booktabs}}\n{format_main_table(comparison)}"
    files |= {folder / FIGURES / name: text.encode() for name, text in texts.items()}
    return files | {folder / PAGE: _render(comparison, used, figures, images, lead, saved, folder).encode()}


def write_figures(figures: Sequence[ReportFigure], folder: Path) -> list[Path]:
    """Write these figures in all formats to a report's folder, and return their PNG files, or raise InputError."""
    rendered = _render_figures(figures, lambda name: FORMATS)
    files = {_locate_figure(folder, name, suffix): rendered[name][suffix] for name in rendered for suffix in FORMATS}
    add_figures(folder, files)
    return [path for path in files if path.suffix == ".png"]


def build_tables(comparison: Comparison, used: UtilizationTable | None = None) -> list[Table]:
    """Return all nonempty tables of the report, the most important first."""
    winners = winners_table(comparison)
    if alone := describe_one_site(comparison):
        winners = replace(winners, note=f"{alone}.\n{winners.note}".strip())
    candidates = [winners, baseline_table(comparison), method_table(comparison)]
    candidates += [build_loss_in_time_table(comparison), build_budget_table(comparison)]
    candidates += [*time_tables(comparison), step_time_table(comparison), setting_table(comparison)]
    candidates = [mark_near_misses(table, comparison) for table in candidates]
    candidates.insert(1, build_fastest_table(comparison))
    candidates.insert(0, build_condition_table(comparison))
    candidates += [
        build_loss_by_bandwidth_table(comparison),
        build_bottleneck_table(comparison),
        build_timing_table(comparison),
    ]
    candidates += [*map(tuning_table, comparison.tunings), *(used.tables() if used else []), run_table(comparison)]
    candidates.append(partition_table(comparison))
    return [
        *_build_scaling_tables(comparison),
        *(table.mark_origin(comparison.origin) for table in candidates if table.rows),
    ]


def _build_scaling_tables(comparison: Comparison) -> list[Table]:
    return [table for table in (build_scaling_table(comparison), build_scaling_winner_table(comparison)) if table.rows]


def build_exported_tables(comparison: Comparison, used: UtilizationTable | None = None) -> list[Table]:
    """Return :func:`build_tables`, and ``times`` under its second name if the target is a shared loss.

    With several rungs, each table has the rows of all of them. Only the largest has those of ``used``.
    """
    if comparison.rungs:
        own_used = {comparison.rung: used}
        by_rung = {
            rung: build_exported_tables(at_rung, own_used.get(rung)) for rung, at_rung in comparison.rungs.items()
        }
        return [*_build_scaling_tables(comparison), build_ladder_table(comparison), *stack_tables(by_rung)]
    tables = build_tables(comparison, used)
    shared = [
        replace(table, name="shared_times") for table in tables if table.name == "times" and comparison.baseline_target
    ]
    return [*tables, *shared]


def shorten_table(table: Table, comparison: Comparison) -> Table:
    """Drop all but three of a table's bandwidth columns, so that it fits on a line."""
    omitted = {name for name, _ in comparison.data.timed_networks} - {*comparison.data.panel_networks}
    return table.select_columns({*table.header} - omitted)


def build_report_data(comparison: Comparison, used: UtilizationTable | None = None) -> dict[str, Any]:
    """Return the report as JSON data: the experiment, conclusion, warnings, target and all tables by name."""
    target = comparison.target
    rungs = comparison.rungs
    records = {table.name: table.records() for table in build_exported_tables(comparison, used)}
    return {
        "experiment": describe_experiment(comparison),
        "conclusion": state_conclusion(comparison),
        "unequal_conditions": export_by_rung(
            comparison, lambda compared: [difference.to_dict() for difference in compared.data.differences]
        ),
        "fastest": export_by_rung(comparison, _export_ranges),
        "crossovers": export_by_rung(comparison, _export_crossovers),
        "coverage": comparison.uncertainty.coverage,
        **({"rungs": {rung.label: build_report_data(at_rung) for rung, at_rung in rungs.items()}} if rungs else {}),
        "alternatives": [_export_alternative(comparison, alternative) for alternative in comparison.alternatives],
        "bottleneck": {
            label: {name: limit.to_dict() for name, limit in by_network.items()}
            for label, by_network in comparison.bottlenecks.items()
        },
        **({"one_site": _export_one_site(comparison, comparison.one_site)} if comparison.one_site else {}),
        **({"at_size": comparison.at_size.to_dict()} if comparison.at_size else {}),
        "missed": list_misses(comparison),
        "upper_bounds": comparison.upper_bounds,
        "notices": [*comparison.notices(), *comparison.cautions],
        "target": {"loss": target.plain_loss, "kind": target.kind, "rule": target.rule}
        | ({"metric": target.metric.column, "value": target.value} if target.metric else {})
        | ({"baseline_loss": comparison.baseline_target.loss} if comparison.baseline_target else {}),
        **{
            name: [{title: _to_json(value) for title, value in row.items()} for row in rows]
            for name, rows in records.items()
        },
    }


def _export_one_site(comparison: Comparison, alone: OneSiteReference) -> dict[str, Any]:
    bound = {"seconds": None, "at_most": alone.seconds} if alone.label in comparison.upper_bounds else {}
    return alone._asdict() | bound | ({"pays_from": None} if comparison.upper_bounds else {})


def _export_ranges(comparison: Comparison) -> list[dict[str, Any]]:
    return [export_range(fastest, comparison.measure_margin(fastest)) for fastest in comparison.ranges]


def _export_crossovers(comparison: Comparison) -> list[dict[str, Any]]:
    """Return the crossovers of the fastest choices, and then those of other methods with the reference method."""
    if not comparison.ranges:
        return []
    fastest = comparison.race.crossovers
    pairs = {(crossover.below, crossover.above) for crossover in fastest}
    others = find_break_evens(comparison.race, choose_reference_method(comparison))
    found = [*fastest, *(crossover for crossover in others if (crossover.below, crossover.above) not in pairs)]
    return [{**crossover.to_dict(), "fastest": crossover in fastest} for crossover in found]


def _export_alternative(comparison: Comparison, alternative: Alternative) -> dict[str, Any]:
    other = alternative.comparison
    return {
        "name": alternative.name,
        "settings": dict(alternative.changes),
        "winners_hold": other and winners_hold(comparison, other),
        "fastest": other and _export_ranges(other),
    }


def _to_json(value: Any) -> Any:
    """Convert infinity and NaN to strings, because JSON cannot represent them."""
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def choose_format(figure_width: float | None) -> str:
    """Return the format of a report's figure files: PDF if they have a printed width, and otherwise PNG."""
    return "png" if figure_width is None else "pdf"


def render_for_page(
    figures: Sequence[ReportFigure], saved: Mapping[str, str], folder: Path
) -> tuple[dict[Path, bytes], dict[str, str]]:
    """Return the files of the ``saved`` figures by path, and every drawn figure as an SVG data URL by name.

    Args:
        saved: the format of each figure that gets a file in the report's ``folder``.
    """
    rendered = _render_figures(figures, lambda name: [saved[name], "svg"] if name in saved else ["svg"])
    files = {_locate_figure(folder, name, suffix): rendered[name][suffix] for name, suffix in saved.items()}
    texts = {name: base64.b64encode(contents["svg"]).decode("ascii") for name, contents in rendered.items()}
    return files, {name: f"data:image/svg+xml;base64,{text}" for name, text in texts.items()}


def _render_figures(
    figures: Sequence[ReportFigure], list_formats: Callable[[str], Sequence[str]]
) -> dict[str, dict[str, bytes]]:
    """Return the contents of the drawn figures' files, by name and format."""
    drawn = {figure.name: figure.figure for figure in figures if figure.figure is not None}
    calls = [partial(render_figure, figure, formats=list_formats(name)) for name, figure in drawn.items()]
    return dict(zip(drawn, map_calls(operator.call, calls, "Saving figures"), strict=True))


def _locate_figure(folder: Path, name: str, suffix: str) -> Path:
    return folder / FIGURES / f"{name}.{suffix}"


@cache
def _pack_plotly() -> str:
    """Return plotly.js, gzipped to halve its share of the page, in base64. Importing plotly would take longer."""
    script = Path(str(distribution("plotly").locate_file("plotly/package_data/plotly.min.js"))).read_bytes()
    return base64.b64encode(gzip.compress(script, compresslevel=1, mtime=0)).decode("ascii")


def _render(
    comparison: Comparison,
    used: UtilizationTable,
    figures: Sequence[ReportFigure],
    images: Mapping[str, str],
    lead: str | None,
    saved: Mapping[str, str],
    folder: Path,
) -> str:
    losses = choose_target_stops(comparison)
    stops = [*comparison.vary_target(losses)] if losses else []
    return load_template("report.html.j2").render(
        title=_title(comparison),
        ladder=comparison.rungs and build_ladder_table(comparison),
        describe_order=describe_order,
        scaling=build_scaling_conclusions(comparison),
        scaling_figures=SCALING_FIGURES,
        experiment=describe_experiment(comparison),
        alternatives=[alternative for alternative in comparison.alternatives if alternative.comparison],
        latency=describe_latency(comparison),
        format_changes=format_changes,
        as_stated=AS_STATED,
        describe_bottlenecks=describe_bottlenecks,
        build_conclusion=build_conclusion,
        get_range_color=partial(get_range_color, styles=assign_styles(comparison)),
        definitions=define_labels(comparison),
        build_headline_table=build_headline_table,
        stops=stops,
        find_second_size=find_second_size,
        lead=lead,
        saved=saved,
        details=build_tables(comparison, used),
        figures=figures,
        images=images,
        comparison=comparison,
        conditions=_list_shared_conditions(comparison.shown_runs),
        used=used,
        differ=_differences_table(comparison.runs),
        commands=_commands(comparison, folder),
        environment=_flat_text(redact_data({**comparison.runs[0].environment, "data_partition": None})),
        notices=comparison.notices(folder),
        cautions=[text for text in comparison.cautions if text not in comparison.target_cautions],
        losses=_loss_definitions(comparison.runs),
        explorer={
            **build_explorer_data(comparison),
            "stops": [*map(describe_stop, stops)] or None,
            "start": losses.index(comparison.target.loss) if stops else None,
            "links": build_link_data(comparison, losses),
            "planned": build_size_data(stops) if stops else None,
            "alternatives": build_alternative_data(comparison, losses),
        },
        plotly=_pack_plotly(),
        replaced=REPLACED_FIGURES,
    )


def _title(comparison: Comparison) -> str:
    methods = join_labels([method.label for method in comparison.methods])
    if len(comparison.methods) > 4:
        methods = f"{len(comparison.methods)} methods"
    workers = sorted({int(run.summary.get("workers", 1)) for run in comparison.runs})
    each = " or ".join(f"{count:,}" for count in workers)
    kind = "planned" if all(run.imported for run in comparison.runs) else "emulated"
    rung = f", at {comparison.rung.label}" if comparison.rung else ""
    return f"{methods} on {each} {kind} worker{'s' if workers != [1] else ''}{rung}"


def _differences_table(runs: Sequence[Run]) -> Table:
    """Tabulate the settings that differ, with one row per run, and in one cell if their columns would not fit."""
    differ = find_differing_settings([run.scenario for run in runs])
    rows = [
        [run.label, *("–" if values[at] is None else str(values[at]) for values in differ.values())]
        for at, run in enumerate(runs)
    ]
    header = ["run", *differ]
    if len(differ) > _MAX_SETTING_COLUMNS:
        header = ["run", "settings"]
        for row in rows:
            row[1:] = [", ".join(f"{key}={text}" for key, text in zip(differ, row[1:], strict=True) if text != "–")]
    return Table("differ", "Settings that differ between the runs", header, rows if differ else [])


def _loss_definitions(runs: Sequence[Run]) -> dict[str, str]:
    """Return the definitions of the final training and validation losses from the runs' summaries."""
    definitions = {}
    for kind, key in (("Training loss", "final_train_loss_is"), ("Validation loss", "final_val_loss_is")):
        texts = dict.fromkeys(str(run.summary.get(key, "not recorded")) for run in runs if run.finished)
        if texts:
            definitions[kind] = ", or ".join(texts)
    return definitions


def _commands(comparison: Comparison, folder: Path) -> list[str]:
    studies = dict.fromkeys(get_budget_file(run) for method in comparison.methods for run in method.runs if run.budgets)
    lines = [
        format_command(file.stem, os.path.relpath(file, folder), "--out", Path("again", f"{file.stem}-{at}"))
        for at, file in enumerate(studies)
    ]
    for run in (run for run in comparison.runs if get_budget_file(run) not in studies):
        rerun = Path("again", _slug(run.label))
        file = Path(os.path.relpath(run.path, folder), "scenario.yaml")
        lines.append(format_command("plan" if run.summary.get("engine") == "plan" else "run", file, "--out", rerun))
        if rates := [_exact_rate(rate) for rate in list_bandwidths(run) if rate != run.bandwidth or run.changes]:
            lines.append(format_command("retime", rerun, f"network.bandwidth={','.join(rates)}"))
    changes = dict.fromkeys(change for run in comparison.runs for change in format_changes(list_shown_changes(run)))
    options = [word for change in changes for word in ("--retime", change)]
    if (target := comparison.target).by_hand:
        relation = f"{target.quantity}{'>=' if target.metric.sign < 0 else '<='}" if target.metric else ""
        options += ["--target", f"{relation}{target.value!r}"]
    if comparison.time_limit is not None:
        options += ["--time", repr(comparison.time_limit)]
    return [*lines, format_command("report", "again", *options)]


def _exact_rate(rate: float) -> str:
    text = format_rate(rate)
    return text if parse_rate(text) == rate else repr(rate)


def _slug(label: str) -> str:
    return "".join(letter if letter.isalnum() or letter in "._=-" else "-" for letter in label.lower())


def _list_shared_conditions(runs: Sequence[Run]) -> dict[str, str]:
    first, *others = (_flat_text(run.conditions) for run in runs)
    return {key: text for key, text in first.items() if all(other.get(key) == text for other in others)}


def _flat_text(settings: Mapping[str, Any]) -> dict[str, str]:
    enabled = {key: value for key, value in flatten_config(settings).items() if value not in (None, [])}
    return {key: str(value) for key, value in enabled.items() if key not in ("network.bandwidth", "network.mode")}
