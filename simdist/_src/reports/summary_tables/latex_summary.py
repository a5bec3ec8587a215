"""A compact LaTeX table of losses, bytes and times that fits one column of a paper."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from simdist._src.base.files.formats.latex import escape_latex, format_latex_row, format_latex_table
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import mean_interval
from simdist._src.reports.compare.privacy import describe_privacy
from simdist._src.reports.compare.verdict import Verdict
from simdist._src.reports.page.experiment_summary import summarize_assumptions
from simdist._src.reports.summary_tables.base import (
    SIZE_SCALES,
    TIME_SCALES,
    choose_common_unit,
    format_short,
    mean_cell,
)
from simdist._src.reports.summary_tables.comparison import describe_one_site
from simdist._src.reports.summary_tables.ladder import build_ladder_table
from simdist._src.reports.summary_tables.privacy import build_epsilon_cells


def format_main_table(comparison: Comparison) -> str:
    """Return the LaTeX table that stands for a report: that of its rungs, or else :func:`paper_table`."""
    return build_ladder_table(comparison).latex() if comparison.rungs else paper_table(comparison)


def paper_table(comparison: Comparison) -> str:
    """Return a LaTeX ``table`` (booktabs) of losses, bytes and times, with a row per plotted method and one site.

    In a column in which any choice is beaten, the winner or the tied choices are bold.
    """
    target = comparison.target
    shown = comparison.shown
    seeds = comparison.seeds
    reference = comparison.one_site
    labels = [*comparison.first_runs, *comparison.one_site_curve]
    sent = [size for sizes in comparison.data.traffic.values() for size in sizes.values()]
    [(scale, unit)] = choose_common_unit([[math.log(size)] for size in sent if size > 0], SIZE_SCALES)
    losses = [mean_cell(mean_interval([*method.settings[0].losses.values()])).text for method in shown]
    # per column: two-line heading, cell texts, and ranking
    columns: list[tuple[tuple[str, str], Sequence[str], Verdict | None]] = [
        (("", "method"), labels, None),
        (("final", "loss"), losses, comparison.data.final_loss_verdict),
        *(
            ((kind, unit), [format_short(size / scale) for size in sizes.values()], None)
            for kind, sizes in comparison.data.traffic.items()
        ),
    ]
    caption = f"Final {comparison.final_kind} loss, {unit} sent per step by all workers"
    if epsilons := build_epsilon_cells([method.runs for method in shown]):
        columns.append((("", "ε"), [cell.text for cell in epsilons], None))
    first_time = len(columns)
    if target.exists:
        logs = [[*by_seed.values()] for by_seed in comparison.log_times.values()]
        if reference:
            logs.append([np.full(len(comparison.data.panel_networks), log) for log in comparison.one_site_log_times])
        [(scale, unit)] = choose_common_unit(
            [column for columns in logs for column in zip(*columns, strict=True)], TIME_SCALES
        )
        for at, place in enumerate(comparison.data.panel_networks):
            means = [math.exp(math.fsum(each[at] for each in seed_logs) / len(seed_logs)) for seed_logs in logs]
            texts = [format_short(mean / scale) if math.isfinite(mean) else "–" for mean in means]
            texts = ["≤" * (label in comparison.upper_bounds) + text for label, text in zip(labels, texts, strict=True)]
            columns.append(
                ((f"{unit} to {target.quantity} {target.text} at", place), texts, comparison.decide_on(place))
            )
        caption += f", and simulated time to {target.goal}"
    elif comparison.lacks_losses:
        del columns[1]
        times = [comparison.data.step_seconds[place] for place in comparison.data.panel_networks]
        logs_per_step = [[math.log(seconds)] for by_method in times for seconds in by_method.values() if seconds > 0]
        first_time, caption = len(columns), f"{unit} sent per step by all workers, and simulated time per step"
        [(scale, unit)] = choose_common_unit(logs_per_step, TIME_SCALES)
        for place, place_times in zip(comparison.data.panel_networks, times, strict=True):
            columns.append(
                ((f"{unit} per step at", place), [format_short(x / scale) for x in place_times.values()], None)
            )
    caption += f" ({'; '.join(filter(None, [comparison.origin, summarize_assumptions(comparison)]))})"
    if seeds > 1:
        caption += f"; means over {seeds} seeds, ± their 95 % interval"
    if epsilons:
        caption += f". Privacy: {describe_privacy(comparison.shown_runs)}"
    if reference:  # its loss is its method's, and only its times are of interest
        columns = [(title, [*texts, ""][: len(labels)], best) for title, texts, best in columns]
    bold = [[bool(best and best.behind and label in best.leaders) for _, _, best in columns] for label in labels]
    if alone := describe_one_site(comparison):
        caption += f". {alone}"
    if any(map(any, bold)):
        caption += ". Bold: the winner, or those that tie"
    if comparison.upper_bounds:
        caption += ". ≤: beyond the target when first measured"
    if any("–" in texts for _, texts, _ in columns):
        unreported = any(method.lacks_loss(target.kind) for method in shown)
        caption += f". –: not {'reported, or not ' if unreported else ''}reached with every seed"
    body = []
    for row, flags in enumerate(bold):
        cells = zip((escape_latex(texts[row]) for _, texts, _ in columns), flags, strict=True)
        body.append(format_latex_row(rf"\textbf{{{cell}}}" if flag else cell for cell, flag in cells))
    head = _format_head([titles for titles, _, _ in columns], first_time)
    return format_latex_table("paper", f"{caption}.", len(columns), head, body, compact=True)


def _format_head(titles: Sequence[tuple[str, str]], first_time: int) -> list[str]:
    """Return the table's two header rows; the time columns, from index ``first_time`` on, share one upper heading."""
    upper, lower = ([escape_latex(title[line]) for title in titles] for line in (0, 1))
    # A paper's column is narrow, so rates are stacked above their units.
    stacks = [r"\\".join(map(escape_latex, place.split())) for _, place in titles[first_time:]]
    lower[first_time:] = [rf"\shortstack[r]{{{stack}}}" for stack in stacks]
    rules = []
    if len(stacks) > 1:
        upper[first_time:] = [rf"\multicolumn{{{len(stacks)}}}{{c}}{{{upper[first_time]}}}"]
        rules.append(rf"\cmidrule(l){{{first_time + 1}-{len(titles)}}}")
    return [format_latex_row(upper), *rules, format_latex_row(lower)]
