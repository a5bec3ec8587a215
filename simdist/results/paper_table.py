"""The one table of a comparison that fits the column of a paper: losses, bytes and times, one unit in each column."""

from __future__ import annotations

import math
from collections.abc import Sequence

from simdist.results.comparison import Comparison
from simdist.results.intervals import interval
from simdist.results.ranking import Verdict, rank
from simdist.results.tabular import SIGNS, SIZES, TIMES, escaped, mean_cell, one_unit, short


def paper_table(comparison: Comparison) -> str:
    """Return a LaTeX ``table`` for the package booktabs, with a row for each shown method.

    Bold: who may be the best of a column, where others are surely behind.
    """
    target, shown, seeds = comparison.target, comparison.shown, comparison.seeds
    sent = [size for sizes in comparison.traffic.values() for size in sizes.values()]
    [(scale, unit)] = one_unit([[math.log(size)] for size in sent if size > 0], SIZES)
    losses = [mean_cell(interval([*method.settings[0].losses.values()])).text for method in shown]
    # titles in two lines, texts, and who is ahead
    columns: list[tuple[tuple[str, str], Sequence[str], Verdict | None]] = [
        (("", "method"), [method.label for method in shown], None),
        (("final", "loss"), losses, comparison.least_loss),
        *(
            ((kind, unit), [short(size / scale) for size in sizes.values()], None)
            for kind, sizes in comparison.traffic.items()
        ),
    ]
    caption = f"Final {comparison.final_kind} loss, {unit} sent per step by all workers"
    first_time = len(columns)
    if target.exists:
        logs = [[*comparison.log_times[method.label].values()] for method in shown]
        [(scale, unit)] = one_unit([column for one in logs for column in zip(*one, strict=True)], TIMES)
        ranking = rank(comparison.log_times, comparison.final_losses)
        for at, place in enumerate(comparison.places):
            means = [math.exp(math.fsum(each[at] for each in one) / len(one)) for one in logs]
            texts = [short(mean / scale) if math.isfinite(mean) else "–" for mean in means]
            columns.append(((f"{unit} to loss {target.text} at", place), texts, ranking.at(at)))
        caption += f", and simulated time to {target.kind} loss {target.text}"
    if seeds > 1:
        caption += f"; means over {seeds} seeds, ± their 95 % interval"
    bold = [
        [
            "textbf:--rwrap;" if best and best.behind and method.label not in best.behind else ""
            for _, _, best in columns
        ]
        for method in shown
    ]
    if any(map(any, bold)):
        caption += ". Bold: best, or not significantly worse"
    if any("–" in texts for _, texts, _ in columns):
        caption += ". –: not reached with every seed"
    return _latex(
        [titles for titles, _, _ in columns],
        [*zip(*(texts for _, texts, _ in columns), strict=True)],
        bold,
        caption,
        first_time,
    )


def _latex(
    titles: Sequence[tuple[str, str]],
    rows: Sequence[Sequence[str]],
    look: Sequence[Sequence[str]],
    caption: str,
    first_time: int,
) -> str:
    import pandas

    header = pandas.MultiIndex.from_tuples(titles)
    looks = pandas.DataFrame(look, columns=header)
    style = pandas.DataFrame(rows, columns=header).style.apply(lambda _: looks, axis=None).hide(axis=0)
    text = style.format(escape="latex").format_index(escape="latex", axis=1).to_latex(
        hrules=True,
        caption=escaped(f"{caption}."),
        label="tab:paper",
        position="tb",
        position_float="centering",
        column_format=f"@{{}}l{'r' * (len(titles) - 1)}@{{}}",
        multicol_align="c",
    )  # fmt: skip
    # a paper's column is narrow: rates stand above their units
    for _, place in titles[first_time:]:
        stacked = place.replace(" ", r"\\")
        text = text.replace(f"& {place} ", rf"& \shortstack[r]{{{stacked}}} ", 1)
    if len(titles) > first_time + 1:  # several networks share the title above theirs
        text = text.replace("} \\\\\n", f"}} \\\\\n\\cmidrule(l){{{first_time + 1}-{len(titles)}}}\n", 1)
    text = text.replace(r"\begin{tabular}", "\\footnotesize\n\\setlength{\\tabcolsep}{3pt}\n\\begin{tabular}")
    return str(text).translate(SIGNS)
