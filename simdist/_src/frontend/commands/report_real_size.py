"""Print and save a comparison at real size, for ``report --model``, ``plan --multiplier`` and a planned study."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from simdist._src.base.machine.terminal import wrap
from simdist._src.extras.planner.cache_entries import caching_recordings
from simdist._src.extras.studies.planned_answer import build_planned_cluster
from simdist._src.extras.studies.real_size import check_model, compare_at_size, complete_link
from simdist._src.frontend.commands.plan_command import calibrate_command, resolve_plan_scenarios
from simdist._src.frontend.commands.report_command import (
    export_csv,
    print_notes,
    select_tables,
    show_tables,
    split_keys,
)
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.planned_studies import StudyPlan
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.figures.print_width import parse_figure_width
from simdist._src.reports.page.html_report import choose_format
from simdist._src.reports.page.real_size_report import (
    FIGURE,
    SCENARIO,
    build_answer_table,
    choose_real_size_folder,
    list_real_size_tables,
    write_real_size_report,
)
from simdist._src.runs.code_hash import find_references
from simdist._src.runs.measured_step import MeasuredStep
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import parse_set
from simdist._src.runs.sites import SiteLayout


def real_size_command(
    paths: list[Path],
    out: Path | None,
    model: str | StudyPlan,
    changes: Sequence[str],
    layout: SiteLayout,
    *,
    measured: MeasuredStep | None,
    tokens: float | None,
    trusted: bool,
    target: str | None,
    group_by: str | None,
    shown: Callable[[Path], str],
    csv: Path | None,
    latex: bool,
    chosen: str | None,
    figure_width: str | None,
) -> dict[str, Any]:
    """Plan a study's methods on a model and cluster, write the report, print its summary, and return its data.

    The options are those of ``plan_command`` and ``report_command``. A study's own plan may stand for ``model``.
    """
    inches = parse_figure_width(figure_width, "--figure-width")
    study = compare(paths, target, split_keys(group_by))
    with caching_recordings(not trusted):
        if isinstance(model, StudyPlan):
            cluster = build_planned_cluster(model, parse_set(changes), layout, trusted)
            given = model.given | parse_set(changes)
            tokens = tokens or model.tokens
        else:
            check_model(model)
            layout = complete_link(layout, parse_set(changes))
            if measured is not None:
                changes = [*changes, calibrate_command(model, changes, layout, measured)]
            [cluster] = resolve_plan_scenarios(model, changes, (), layout).values()
            given = parse_set(changes)
        folder = choose_real_size_folder(paths, out, cluster.name)
        comparison = compare_at_size(study, cluster, given, tokens, trusted)
    tables = select_tables(list_real_size_tables(comparison), chosen or "all")
    page = write_real_size_report(comparison, folder, inches, export_csv(tables, csv))
    figure = shown(folder / "figures" / f"{FIGURE}.{choose_format(inches)}")
    if latex:
        print(f"% \\usepackage{{booktabs}}\n{tables[0].latex()}")
    elif chosen is not None:
        show_tables(tables)
    else:
        print_comparison(comparison)
    unsaid = [*comparison.condition_notes, *comparison.omissions] if latex or chosen else []
    print_notes([*unsaid, *comparison.notes])
    if not latex and chosen is None:
        print(f"Scenario of the fastest: {shown(folder / SCENARIO)}\nFigure: {figure}\nReport: {shown(page)}")
    return {**comparison.to_dict(), "scenario": shown(folder / SCENARIO), "figure": figure, "report": shown(page)}


def answer_command(planned: StudyPlan, study: Path, verbose: bool, figure_width: str | None = None) -> dict[str, Any]:
    """Plan a finished study's methods on the model and cluster that it was written for, and print what is fastest."""
    cluster = Scenario.from_dict(planned.cluster or {})
    folder = choose_real_size_folder([study], None, cluster.name)
    measured = compare([study])
    scenarios = [cluster.to_dict(), *(run.scenario for run in measured.runs)]
    with caching_recordings(not any(map(find_references, scenarios))):
        comparison = compare_at_size(measured, cluster, planned.given, planned.tokens, trusted=True)
    inches = parse_figure_width(figure_width, "--figure-width")
    page = write_real_size_report(comparison, folder, inches)
    if verbose:
        print_comparison(comparison)
        print_notes(comparison.notes)
    lines = [*comparison.condition_notes, comparison.describe_own_link(), *comparison.describe_answer()]
    print(*map(wrap, lines), sep="\n")
    show_tables([build_answer_table(comparison)])
    print("", *map(wrap, [*comparison.omissions, comparison.extrapolation]), sep="\n")
    print(f"Scenario: {folder / SCENARIO}\nReport: {page}")
    figure = folder / "figures" / f"{FIGURE}.{choose_format(inches)}"
    files = {"scenario": folder / SCENARIO, "figure": figure, "report": page}
    return comparison.to_dict() | {name: str(path) for name, path in files.items()}


def print_comparison(comparison: RealSizeComparison) -> None:
    """Print the conclusion, the table and the setup."""
    print(*(wrap(line, "    " * line.startswith(" ")) for line in comparison.conclusion.splitlines()), sep="\n")
    show_tables(list_real_size_tables(comparison))
    print("", wrap(" ".join(f"{heading}: {text}." for heading, text in comparison.setup.items())), "", sep="\n")
