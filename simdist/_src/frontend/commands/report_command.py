"""``simdist report``: write the HTML report and print its conclusion, or its tables as text, LaTeX or CSV."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import replace
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, get_args

from rich.console import Console
from rich.text import Text

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.machine.terminal import get_prose_width, get_width, wrap
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.extras.studies.report_cache import load_utilization
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.losses_in_time import list_timed_methods, parse_time_limit
from simdist._src.reports.compare.warnings import describe_upper_bounds, list_target_caveats
from simdist._src.reports.figures.bandwidth_figures import RETIME_HINT
from simdist._src.reports.figures.comparison import draw_selected
from simdist._src.reports.figures.print_width import parse_figure_width
from simdist._src.reports.page.experiment_summary import define_labels, describe_experiment, summarize_experiment
from simdist._src.reports.page.headline import build_conclusion, describe_scale, format_headline_table, state_conclusion
from simdist._src.reports.page.html_report import (
    build_exported_tables,
    build_report_data,
    shorten_table,
    write_figures,
    write_report,
)
from simdist._src.reports.page.report_folder import LATEX_FILE, choose_report_folder
from simdist._src.reports.page.scaling_conclusion import state_scaling_conclusions
from simdist._src.reports.summary_tables.base import RealSizeTableName, ReportTableName, Table
from simdist._src.reports.summary_tables.bottlenecks import describe_bottlenecks
from simdist._src.reports.summary_tables.budgets import build_loss_in_time_table
from simdist._src.reports.summary_tables.ladder import build_ladder_table
from simdist._src.reports.summary_tables.latex_summary import format_main_table
from simdist._src.reports.summary_tables.scaling import build_scaling_table
from simdist._src.reports.summary_tables.sweep import build_sweep_tables
from simdist._src.reports.summary_tables.utilization import UtilizationTable
from simdist._src.runs.scenario.overrides import parse_set
from simdist._src.runs.storage.labels import list_labels, quote_label
from simdist._src.runs.storage.migration.recordings import MISSING_COSTS_NOTE

#: Tables printed by ``--verbose``.
VERBOSE_TABLES = ("winners", "assumptions", "baseline", "methods", "bottlenecks", "bandwidth_needed")
#: The value of ``--table`` that selects every table.
ALL = "all"
#: The most lines of a summary with its notes, for up to ``_USUAL_METHODS`` methods. Notes always get a few.
MAX_LINES = 30
_USUAL_METHODS = 6
_MIN_NOTE_LINES = 3
#: A blank line, and the paths of the figures and the page.
_CLOSING_LINES = 3


def report_command(
    paths: Sequence[Path],
    out: Path | None,
    changes: Sequence[str] = (),
    shown: Callable[[Path], str] = str,
    target: float | str | None = None,
    group_by: str | None = None,
    csv: Path | None = None,
    latex: bool = False,
    chosen: str | None = None,
    *,
    verbose: bool = False,
    trusted: Any = (),
    figure_width: str | None = None,
    figures: str | None = None,
    retime: Mapping[str, list[Any]] = {},
    originals: Sequence[Path] = (),
    time: str | None = None,
) -> dict[str, Any]:
    """Write the report, print its summary, and return the data of all its tables.

    Args:
        changes: ``KEY=VALUE`` overrides under which the runs were retimed. They title the required bandwidths.
        shown: formats a path for display.
        target: the loss for time-to-target comparisons; chosen automatically if None.
        group_by: comma-separated config keys by which runs are grouped into methods; defaults to all keys that are not
            tuned.
        csv: a folder in which to write every table as CSV.
        latex: whether to print LaTeX: the ``chosen`` tables, or by default a compact table that fits one column of a
            paper.
        chosen: comma-separated names of the tables to print instead of the summary, or ``all``.
        verbose: whether to print the bottlenecks, the setup and the detailed tables after the summary.
        trusted: see :func:`simdist._src.extras.studies.comparison.build_comparison`.
        figure_width: the printed width of the figures, such as ``column`` or ``84mm``.
        figures: comma-separated names of the only figures to write, in place of the report and its tables.
        retime: the timing keys and values at which the user has just had the runs retimed.
        originals: the user's folders, if ``paths`` are retimed copies of them.
        time: the simulated time within which losses are compared by bandwidth; chosen automatically if None.

    Raises:
        InputError: if a path has no runs, a table or figure is unknown, or the output cannot be written safely.
    """
    if figures is not None and (csv or latex or chosen or verbose):
        raise InputError("--figure writes no tables; expected none of --csv, --latex, --table and --verbose with it")
    inches = parse_figure_width(figure_width, "--figure-width")
    limit = parse_time_limit(time, "--time")
    comparison = build_comparison(paths, target, split_keys(group_by), trusted, retime=retime, explained=True)
    comparison = _limit_time(comparison, limit)
    folder = choose_report_folder(paths, out)
    tabulate = partial(load_utilization, comparison, parse_set(changes))
    if figures is not None:
        wanted = [name.strip() for name in figures.split(",")]
        files = [*map(shown, write_figures(draw_selected(comparison, wanted, tabulate, inches), folder))]
        print("\n".join(f"Figure: {file} (also .svg and .pdf)" for file in files))
        _print_caveats(comparison, with_conditions=True)
        return {**build_report_data(comparison), "figures": files}
    utilization = tabulate()
    all_tables = build_exported_tables(comparison, utilization)
    selected = None if chosen is None else select_tables(all_tables, chosen)
    page = write_report(comparison, folder, utilization, inches, export_csv(all_tables, csv))
    is_brief = not (verbose or latex or chosen) and _is_only_scaling(comparison)
    omitted: list[str] = []
    if latex:
        texts = [format_main_table(comparison)] if selected is None else [table.latex() for table in selected]
        others = f"\n% others: --table {','.join(table.name for table in all_tables)}" if selected is None else ""
        print(f"% \\usepackage{{booktabs}}{others}\n" + "\n\n".join(texts))
    elif selected is not None:
        show_tables(selected)
    else:
        if is_brief:
            _print_scaling_summary(comparison)
        else:
            located = replace(comparison, source=shlex.join(map(shown, originals or paths)), shared=comparison.data)
            omitted = [] if verbose else _choose_omitted(located)
            _print_summary(located, verbose, omitted)
        if verbose or changes:
            names = VERBOSE_TABLES if verbose else ("bandwidth_needed",)
            _print_details([table for table in all_tables if table.name in names], utilization, comparison)
        print()
    _print_caveats(comparison, with_conditions=latex or selected is not None, with_target=not is_brief, omitted=omitted)
    if omitted:
        print_notes(
            [f"{len(omitted)} more {'is' if len(omitted) == 1 else 'are'} in the report, and --verbose prints all."]
        )
    if not latex and selected is None:
        print(f"Figures and {LATEX_FILE}: {shown(folder / 'figures')}")
        print(f"Report: {shown(page)}")
    return {**build_report_data(comparison, utilization), "report": shown(page)}


def _limit_time(comparison: Comparison, limit: float | None) -> Comparison:
    if limit is None:
        return comparison
    if not list_timed_methods(comparison):
        raise InputError(f"--time: got runs without losses or several bandwidths; {RETIME_HINT}")
    rungs = {rung: replace(at_rung, time_limit=limit) for rung, at_rung in comparison.rungs.items()}
    return replace(comparison, time_limit=limit, rungs=rungs)


def split_keys(group_by: str | None) -> list[str] | None:
    """Parse ``--group-by``."""
    return None if group_by is None else [key.strip() for key in group_by.split(",") if key.strip()]


def _choose_omitted(comparison: Comparison) -> list[str]:
    """Return the caveats and notes for which a summary of :data:`MAX_LINES` has no room, the least important last."""
    if comparison.rungs or comparison.by_workers:  # several summaries in one
        return []
    caveats = [caveat for caveat in build_conclusion(comparison).caveats if caveat not in describe_scale(comparison)]
    optional = dict.fromkeys([*comparison.notices(), *caveats, *comparison.cautions])
    for stated in describe_upper_bounds(comparison.shown, comparison.target):
        del optional[stated]
    heights = {text: len((wrap(text) if text in caveats else _format_note(text)).splitlines()) for text in optional}
    with redirect_stdout(StringIO()) as summary:
        _print_summary(comparison, False, caveats)
    extra_rows = max(0, len(comparison.shown) - _USUAL_METHODS)
    room = max(_MIN_NOTE_LINES, MAX_LINES + extra_rows - _CLOSING_LINES - len(summary.getvalue().splitlines()))
    if sum(heights.values()) <= room:
        return []
    room -= 1  # for the line that counts the omitted ones
    omitted = []
    for text, height in heights.items():
        if height <= room:
            room -= height
        else:
            omitted.append(text)
    return omitted


def _print_caveats(
    comparison: Comparison, with_conditions: bool, with_target: bool = True, omitted: Collection[str] = ()
) -> None:
    """Print the notes: ``with_conditions`` if no conclusion opens with those, ``with_target`` if that was shown."""

    def list_notes(own: Comparison) -> list[str]:
        unshown = [*omitted, *([] if with_target else list_target_caveats(own.shown, own.target))]
        conditions = own.condition_notes if with_conditions else ()
        unshown += [] if with_conditions else describe_upper_bounds(own.shown, own.target)
        notes = [*conditions, *own.notices(), *own.cautions]
        return [note for note in notes if note not in unshown]

    caveats = list_notes(comparison)
    for rung, own in [*comparison.rungs.items()][:-1]:
        caveats += [f"At {rung.label}: {caveat}" for caveat in list_notes(own) if caveat not in caveats]
    print_notes(caveats)


def print_notes(notes: Sequence[str]) -> None:
    """Print each note once, on standard error."""
    sys.stdout.flush()  # keeps the caveats below the answer when both streams go to one pipe
    for caveat in dict.fromkeys(notes):
        print(_format_note(caveat), file=sys.stderr)


def _format_note(text: str) -> str:
    return wrap(f"Note: {text}", "      ")


def check_table_names(names: str, with_model: bool) -> None:
    """Raise InputError if no report has a table that ``--table`` names. This needs no runs."""
    _parse_table_names(names, get_args(RealSizeTableName if with_model else ReportTableName))


def is_real_size_table(names: str) -> bool:
    """Return whether a report at real size has all the tables that ``--table`` names."""
    return names == ALL or {name.strip() for name in names.split(",")} <= {*get_args(RealSizeTableName)}


def select_tables(found: Sequence[Table], names: str) -> Sequence[Table]:
    """Return the tables that ``--table`` names. Raise InputError if one is not among them."""
    known: dict[str, Table] = {table.name: table for table in found}
    return [known[name] for name in _parse_table_names(names, [*known])]


def _parse_table_names(names: str, known: Sequence[str]) -> Sequence[str]:
    selected = known if names == ALL else [name.strip() for name in names.split(",")]
    for name in selected:
        if name not in known:
            raise InputError(
                f"--table: got {name!r}; expected {ALL}, or some of {','.join(known)}{suggest(name, known)}"
            )
    return selected


def export_csv(found: Sequence[Table], folder: Path | None) -> dict[Path, bytes]:
    """Return the contents of a file per table in the folder of ``--csv``. Raise InputError if it cannot be created."""
    if folder is None:
        return {}
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InputError(f"--csv: cannot write to {folder}: {error}; expected a folder") from error
    return {folder / f"{table.name}.csv": table.csv().encode() for table in found}


def _print_summary(comparison: Comparison, verbose: bool, omitted: Collection[str] = ()) -> None:
    _print_conclusion(state_conclusion(comparison, verbose, omitted, get_prose_width()).splitlines())
    print()
    if comparison.rungs:
        show_tables([build_ladder_table(comparison)])
        print(f"\nAt {[*comparison.rungs][-1].label}:")
    print(format_headline_table(comparison, get_width()))
    if verbose and (bottlenecks := describe_bottlenecks(comparison)):
        print(f"\n{wrap(' '.join(bottlenecks))}\n")
    _print_experiment(comparison, verbose)
    if (table := build_loss_in_time_table(comparison, brief=True)).rows:
        show_tables([table])


def _list_sizes(comparison: Comparison) -> list[Comparison]:
    return [size for sizes in comparison.by_workers.values() for size in sizes.values()]


def _is_only_scaling(comparison: Comparison) -> bool:
    """Return whether the comparisons by number of workers cover all methods, on a single model."""
    covered = {run for size in _list_sizes(comparison) for run in size.shown_runs}
    races = comparison.rungs.values() or [comparison]
    is_one_model = len({rung.parameters for rung in comparison.rungs}) < 2
    return is_one_model and all(covered >= {*race.shown_runs} for race in races)


def _print_scaling_summary(comparison: Comparison) -> None:
    _print_conclusion(state_scaling_conclusions(comparison))
    show_tables([build_scaling_table(comparison)])
    sizes = [*comparison.by_workers.values()][-1]
    print(f"\nOn {max(sizes):,} workers:")
    _print_experiment(sizes[max(sizes)])
    notes = [note for size in _list_sizes(comparison) for note in size.condition_notes]
    for race in comparison.rungs.values() or [comparison]:
        notes += filter(None, [race.alignment])
    print_notes(notes)


def _print_conclusion(lines: Sequence[str]) -> None:
    for line in lines:
        is_command = line.lstrip().startswith("simdist ")  # a line break would keep it from being pasted
        print(line if is_command else wrap(line, "    " * line.startswith(" ")))


def _print_experiment(comparison: Comparison, verbose: bool = False) -> None:
    shown = describe_experiment(comparison) if verbose else summarize_experiment(comparison)
    facts = [f"{name}: {text}." for name, text in shown.items()]
    print(wrap(" ".join([*facts, *define_labels(comparison)])))


def _print_details(found: Sequence[Table], used: UtilizationTable, comparison: Comparison) -> None:
    short_tables = [shorten_table(table, comparison) for table in found]
    if any(table.name == "baseline" for table in short_tables):  # it already gives these times as ratios
        redundant = {f"time to {comparison.target.text}, {place}" for place in comparison.data.panel_networks}
        short_tables = [table.select_columns({*table.header} - redundant) for table in short_tables]
    show_tables(short_tables, comparison.target_description, show_significance=comparison.seeds > 1)
    for omission in used.describe_omissions():
        print(omission)
    if used.without_compression_time:
        print(f"{list_labels(used.without_compression_time)}: {MISSING_COSTS_NOTE}")


def show_tables(found: Sequence[Table], below_the_first: str = "", show_significance: bool = True) -> None:
    """Print the tables with their titles and notes."""
    console = Console(width=get_width())
    for table in found:
        console.print(Text(f"\n{table.title}", "bold"))
        if table.name == "winners":  # sentences fit any width
            for question, ahead, value, lead, decided, *rung in table.texts:
                question = ", at ".join([question, *rung])
                significance = f"; significant: {decided}" if show_significance else ""
                print(wrap(f"  {question}: {quote_label(ahead)}, {value}, {lead}{significance}", "    "))
        else:
            # A wide table is split, and each part repeats the columns that identify a row.
            count = table.header.index("method") + 1 if "method" in table.header else 1
            cells = [[*zip(table.headings, row, strict=True)] for row in table.texts]
            rows = [(dict(row[:count]), dict(row[count:])) for row in cells]
            console.print(*build_sweep_tables(rows, console.width))
        if table.note:
            print(wrap(table.note))
        if below_the_first and table is found[0]:
            print(wrap(below_the_first))
