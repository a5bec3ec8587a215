"""``simdist plan MODEL --compare``: print the ranking of the methods, each fitted to the link."""

from __future__ import annotations

import atexit
import gc
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Column, Table

from simdist._src.base.errors import InputError
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.base.machine.parallel_calls import map_calls
from simdist._src.base.machine.terminal import print_notice
from simdist._src.clock.network.flow_solver import load_kernel_ahead
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.crossover import find_crossover, find_margin
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.ranking import RankedMethod, Ranking, rank_methods
from simdist._src.extras.planner.recipe import Recipe
from simdist._src.extras.studies.real_size import read_multipliers, select_cluster_settings, weigh_ranking
from simdist._src.frontend.commands.plan_ranking_files import write_ranking
from simdist._src.frontend.commands.plan_ranking_text import (
    EQUAL_TOKENS_NOTE,
    describe_answer,
    list_caveats,
    list_details,
    name_row,
)
from simdist._src.frontend.commands.plan_summary import (
    round_size,
    round_time,
)
from simdist._src.frontend.commands.plan_tables import build_plan_tables
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.margins import export_margin
from simdist._src.reports.summary_tables.base import format_short
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.output_folder import claim_folder, create_unique_folder
from simdist._src.runs.storage.recorder import write_json

#: The approximate ratio of all replays of the command to those of its ranking.
_REPLAYS_PER_PLAN = 2


@disable_full_gc(PLAN_THRESHOLD)
def compare_command(
    points: Mapping[str, Scenario],
    tokens: float | None,
    utilization: float | None,
    out: Path | None,
    study: Path | None,
    site_names: Sequence[str] = (),
    verbose: bool = False,
    given: Mapping[str, Any] = {},
    multipliers: Sequence[str] = (),
    report_options: Sequence[str] = (),
    size: str | None = None,
) -> dict[str, Any]:
    """Print the ranking, save it with its figure and page, and return it as plain data.

    Args:
        points: the scenario of the model and cluster, by name.
        tokens: the token budget, for which the training time is shown.
        utilization: the target compute utilization.
        out: the output folder; by default a new one under ``runs``.
        study: where to write the study of the methods that could be fastest.
        verbose: whether to print all rows, with their options and details.
        given: the overrides that the user has set.
        multipliers: the values of ``--multiplier``.
        report_options: the arguments with which ``simdist report`` plans the same model and cluster.
        size: the parameters of the model that the study trains; by default, it trains a toy.

    Raises:
        InputError: if there are several scenarios, the baseline cannot be planned, or ``out`` or ``study`` exists.
    """
    scenario, *others = points.values()
    if others:
        raise InputError(
            f"--compare: got {len(points)} scenarios ({', '.join(points)}); expected one model and cluster: replace "
            "--over with --set, or omit --compare to plan these scenarios"
        )
    if study is not None and (study.exists() or study.suffix.lower() not in (".yaml", ".yml")):
        raise InputError(f"--study: got {str(study)!r}; expected the name of a new YAML file, such as study.yaml")
    recipe = None if size is None else Recipe.for_size(size, tied=False)  # tables are compressed by their role
    atexit.register(gc.freeze)  # Python would otherwise spend seconds at exit on collecting the task graphs
    folders, values = read_multipliers(multipliers)
    measured = compare(folders) if folders else None
    folder = out or create_unique_folder(Path("runs") / f"{scenario.name}-plan")
    with claim_folder(folder, "plan", made=out is None) as claim, claim.initializing():
        ranking = rank_methods(scenario, utilization, _report_progress, given)
        answer = describe_answer(ranking, tokens, site_names)
        print(*answer, sep="\n")
        console = Console(highlight=False, markup=False, emoji=False)
        if rows := ranking.rivals if verbose else ranking.shown:
            console.print("", _build_table(ranking, rows, tokens, verbose), "")
        caveats = list_caveats(ranking)
        print(EQUAL_TOKENS_NOTE, *caveats, sep="\n", flush=True)
        ranking = _analyze(ranking)
        crossover = find_crossover(ranking)
        margin = find_margin(ranking)
        details = list_details(ranking, crossover, margin, tokens)
        if multipliers:
            ranking = replace(ranking, real_size=weigh_ranking(ranking, measured, values, given, tokens))
        result = {**ranking.to_dict(tokens), "one_site_crossover": crossover and crossover._asdict()}
        result |= export_margin(margin)
        write_json(folder / "plan.json", result)
        figure, page = write_ranking(ranking, folder, tokens, answer, [*caveats, *details])
        study_notes = [] if study is None else _write_study(ranking, study, report_options, given, tokens, recipe)
        if ranking.real_size is not None:
            # Importing Matplotlib earlier would delay the headline.
            from simdist._src.reports.page.real_size_report import write_real_size_report

            result["report"] = str(write_real_size_report(ranking.real_size, folder))

    if verbose:
        print(*details, sep="\n")
        for table in build_plan_tables([(row.candidate.name, row.plan) for row in ranking.methods], console.width):
            Console().print(table)
    else:
        print(f"Add --verbose for all {len(ranking.methods)} methods, with their options, memory and bottlenecks.")
    if ranking.real_size is not None:
        from simdist._src.frontend.commands.report_command import print_notes
        from simdist._src.frontend.commands.report_real_size import print_comparison

        print("\nThe ranking above is by time per token. With the token multipliers:")
        print_comparison(ranking.real_size)
        print_notes(ranking.real_size.notes)
        print(f"Report with multipliers: {result['report']}")
    if study is not None:
        print(*study_notes, sep="\n")
    elif not multipliers and ranking.baseline.bottleneck_bytes_per_step and scenario.mesh.replicas > 1:
        print("Add --study study.yaml to write a small study that measures the tokens that each method needs.")
    print(f"Figure: {figure}\nPage: {page}")
    return {**result, "figure": str(figure), "page": str(page), "study": study and str(study)}


def _report_progress(name: str, plan: RunEstimate) -> None:
    print_notice(
        f"{name}: {round_time(plan.step_seconds) + ' per step' if plan.memory.fits() else 'does not fit in memory'}"
    )


def _analyze(ranking: Ranking) -> Ranking:
    """Return the ranking with its curves and bottlenecks, which are computed on two cores."""
    load_kernel_ahead(_REPLAYS_PER_PLAN)
    found = map_calls(lambda row: (row.step_seconds_by_rate, row.bottleneck), ranking.methods, "Other links")
    rows = (
        replace_lazily(row, step_seconds_by_rate=seconds, bottleneck=bottleneck)
        for row, (seconds, bottleneck) in zip(ranking.methods, found, strict=True)
    )
    return replace(ranking, methods=tuple(rows))


def _build_table(ranking: Ranking, rows: Sequence[RankedMethod], tokens: float | None, verbose: bool) -> Table:
    columns: dict[str, Callable[[RankedMethod], str]] = {"step": lambda row: round_time(row.plan.step_seconds)}
    if tokens is not None:
        columns["days"] = lambda row: format_short(row.plan.count_days(tokens))
    if rows[0].break_even_token_factor is not None:
        columns["break-\neven"] = lambda row: f"{row.break_even_token_factor:.2f}x"
    columns["util."] = lambda row: f"{row.plan.utilisation:.0%}"
    columns["link\n/ step"] = lambda row: round_size(row.plan.bottleneck_bytes_per_step)
    if verbose:
        columns |= {"on one\nsite": _format_one_site} if any(row.alone for row in rows) else {}
        columns["memory"] = lambda row: round_size(row.plan.memory.reserved())
        columns["limited by"] = lambda row: row.bottleneck.label
    numbers = (Column(title, justify="right", no_wrap=True) for title in columns)
    table = Table(Column("method", min_width=12), *numbers, box=None, pad_edge=False, collapse_padding=True)
    for row in rows:
        table.add_row(name_row(row, ranking), *(format_cell(row) for format_cell in columns.values()))
    return table


def _format_one_site(method: RankedMethod) -> str:
    """Return the time that one site takes for the row's global batch, which its own step may not reach."""
    if method.alone is None:
        return "-"
    seconds = method.alone.plan.step_seconds * method.plan.global_batch / method.alone.plan.global_batch
    return round_time(seconds)


def _write_study(
    ranking: Ranking,
    path: Path,
    options: Sequence[str],
    given: Mapping[str, Any],
    tokens: float | None,
    recipe: Recipe | None = None,
) -> list[str]:
    """Write the study of the contenders, and return the lines that introduce it."""
    from simdist._src.extras.planner.contenders import FILE_COMMENT, build_study
    from simdist._src.extras.studies.settings import StudySettings

    study = build_study(ranking, options, select_cluster_settings(given), tokens, recipe)
    validate_settings(StudySettings, study, "the study")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_text_atomically(path, FILE_COMMENT + dump_yaml(study))
    except OSError as error:
        raise InputError(f"--study: got {str(path)!r} ({error.strerror}); expected a writable path") from None
    model = "a toy" if recipe is None else f"{recipe.size} parameters"
    size = f"{len(study['methods'])} contenders, with {study['base']['steps']:,} steps of {model}"
    file = shlex.quote(str(path))
    commands = [f"  simdist check {file} --gpu h100"] if recipe and recipe.device == "cuda" else []
    commands.append(f"  simdist study {file}")
    return [f"To measure the tokens of {size}:", *commands, *study["scaled_from"]["notes"]]
