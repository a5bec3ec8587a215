"""The table, figure and page of a comparison at real size."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import dump_settings
from simdist._src.base.settings.units import SECONDS_PER_DAY, format_count, format_digits
from simdist._src.reports.compare.carried_over import TrainingScale
from simdist._src.reports.compare.interpolation import interpolate_seconds
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.verdict import Bound
from simdist._src.reports.figures.fastest_ranges import get_range_color
from simdist._src.reports.figures.print_width import drawing_for_width, fit_to_width
from simdist._src.reports.figures.real_size import assign_choice_styles, plot_real_size
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.page.html_report import choose_format, render_for_page
from simdist._src.reports.page.report_folder import FIGURES, LATEX_FILE, PAGE, choose_report_folder, replace_report
from simdist._src.reports.page.template_loader import load_template
from simdist._src.reports.summary_tables.base import (
    SIZE_SCALES,
    Cell,
    Table,
    build_quantity_cell,
    format_column,
    format_short,
)
from simdist._src.runs.storage.labels import rate_label

FIGURE = "time_vs_bandwidth"
SCENARIO = "fastest.yaml"
_SCENARIO_COMMENT = """\
# For `simdist plan FILE` and simdist.optim.build_optimizer. The next report replaces this file.
# It trains on {tokens}. A run of about {needed} should reach the baseline's loss.
# To train a copy, set its data, and tune the rates and the momenta on the real model.
"""
#: The multiples of the cluster's bandwidth at which the table gives times.
_TABLE_FACTORS = (0.1, 1.0, 10.0)
#: The table's title gives the unit of its times.
_PLAIN_SCALES = ((1.0, ""),)


def build_real_size_table(comparison: RealSizeComparison) -> Table:
    """Tabulate each choice's multiplier with its interval, its bytes, and its days at three bandwidths."""
    rates = [factor * comparison.bandwidth for factor in _TABLE_FACTORS]
    days = {}
    for label in comparison.choices:
        curve = comparison.scale_times(label, comparison.get_multiplier(label).shown / SECONDS_PER_DAY)
        days[label] = interpolate_seconds(curve, rates).tolist()
    columns = [format_column(column, _PLAIN_SCALES) for column in zip(*days.values(), strict=True)]
    rows: list[list[Cell | str]] = []
    for (label, choice), *texts in zip(comparison.choices.items(), *columns, strict=True):
        multiplier = comparison.get_multiplier(label)
        low, high = comparison.find_interval(choice.method)
        interval = "–" if low == high else f"from {low:.2f}" if math.isinf(high) else f"{low:.2f} to {high:.2f}"
        sign = {"lower": ">", "upper": "≤", None: ""}[multiplier.bound]
        times = [
            Cell(sign + text.strip(), None if sign else value, exported=sign + format_short(value))
            for text, value in zip(texts, days[label], strict=True)
        ]
        sent = build_quantity_cell(choice.slow_link_bytes, SIZE_SCALES)
        rows.append([label, _build_multiplier_cell(multiplier), Cell(interval), sent, *times])
    header = ["method", "multiplier", comparison.uncertainty.name, "bytes", *map(rate_label, rates)]
    title = f"Token multipliers, slow-link bytes per step, and planned days to {comparison.goal}"
    return Table("real_size", title, header, rows)


def build_answer_table(comparison: RealSizeComparison) -> Table:
    """Tabulate each choice's days on the cluster's own link, and the lead of the fastest over it."""
    answer = comparison.answer
    rows: list[list[Cell | str]] = []
    for label, lead in answer.leads.items():
        multiplier = comparison.get_multiplier(label)
        days = lead.factor * answer.seconds / SECONDS_PER_DAY
        bound: Bound = "≥" if lead.high is None else "≤" if multiplier.bound else ""
        high = lead.high or lead.low
        interval = f" ({format_digits(lead.low)}–{format_digits(high)})" if lead.low < high else ""
        factor = Cell(f"{format_digits(lead.factor)}×{interval}", lead.factor, lead.low, lead.high)
        rows.append([label, _build_multiplier_cell(multiplier), Cell(format_short(days), days).mark_bound(bound)])
        rows[-1].append(Cell("–") if label == answer.fastest else factor.mark_bound(lead.bound))
    name = comparison.uncertainty.name
    title = f"At {rate_label(comparison.bandwidth)}: token multipliers, days, and the lead of the fastest ({name})"
    return Table("answer", title, ["method", "tokens", "days", "lead"], rows)


def _build_multiplier_cell(multiplier: TokenMultiplier) -> Cell:
    return Cell(multiplier.text, None if multiplier.bound else multiplier.value)


def format_fastest_scenario(comparison: RealSizeComparison) -> str:
    """Return the YAML of the fastest choice."""
    label = comparison.answer.fastest
    needed = format_count(comparison.get_multiplier(label).shown * comparison.tokens)
    comment = _SCENARIO_COMMENT.format(tokens=f"{format_count(comparison.tokens)} {comparison.unit}", needed=needed)
    return comment + dump_settings({**comparison.scenarios[label], "label": label})


def list_real_size_tables(comparison: RealSizeComparison) -> list[Table]:
    """Return the table of times and, if the multipliers come from a study, that study beside the plan."""
    rows: list[list[Cell | str]] = []
    for method, carried in comparison.carried_over.items():
        study = "study", carried.study, comparison.multipliers[method]
        for source, scale, multiplier in study, ("plan", carried.plan, comparison.expected[method]):
            counts = [Cell("–" if value is None else format_count(value), value) for value in scale]
            rows.append([method, source, *counts, _build_multiplier_cell(multiplier)])
    title = "What was carried over: training to the baseline's loss in the study and in the plan"
    note = "Compression is the bytes of a 16-bit all-reduce in every step, over the bytes between replicas."
    table = Table("carried_over", title, ["method", "source", *TrainingScale._fields, "tokens"], rows, note)
    return [build_real_size_table(comparison), *([table] if rows else [])]


def choose_real_size_folder(paths: list[Path], out: Path | None, model: str) -> Path:
    """Return ``out``, or a folder named after the model in that of the usual report. See ``choose_report_folder``."""
    folder = out or choose_report_folder(paths, None) / model
    if out is None and folder.is_symlink():
        raise InputError(f"{folder} is a symlink, and its target would be overwritten; choose another --out")
    return choose_report_folder(paths, folder)


def write_real_size_report(
    comparison: RealSizeComparison, folder: Path, figure_width: float | None = None, exports: Mapping[Path, bytes] = {}
) -> Path:
    """Write ``report.html``, ``figures/`` and :data:`SCENARIO`, and return the page. See ``write_report``."""
    with drawing_for_width(figure_width):
        figure = plot_real_size(comparison)
    if figure_width is not None:
        fit_to_width(figure, figure_width)
    caption = f"Lower is faster. A band is the {comparison.uncertainty.name} of a method's tokens over the baseline's."
    drawn = ReportFigure(FIGURE, "Time against bandwidth", caption, figure)
    suffix = choose_format(figure_width)
    files, images = render_for_page([drawn], {FIGURE: suffix}, folder)
    text = load_template("real_size.html.j2").render(
        comparison=comparison,
        drawn=drawn,
        image=images[FIGURE],
        suffix=suffix,
        tables=list_real_size_tables(comparison),
        answer_table=build_answer_table(comparison),
        scenario=comparison.scenarios and SCENARIO,
        get_range_color=partial(get_range_color, styles=assign_choice_styles(comparison)),
    )
    files[folder / PAGE] = text.encode()
    latex = f"% \\usepackage{{booktabs}}\n{build_real_size_table(comparison).latex()}"
    files[folder / FIGURES / LATEX_FILE] = latex.encode()
    if comparison.scenarios:
        files[folder / SCENARIO] = format_fastest_scenario(comparison).encode()
    return replace_report(folder, files, exports)
