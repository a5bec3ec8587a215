"""The registered tables and figure of the compression recipe study.

``runs`` has a row per method, seed, budget and bandwidth (:func:`analysis.findings.token_budgets.arms.tabulate_run`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import pandas as pd

from analysis.findings.recipes.design import BASELINE, LOCAL
from analysis.findings.recompute import rate, table
from simdist.results.figures import style

ALONE = "one site alone"


def summarize_endings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return each method's final losses and bytes, fewest bytes first. One that diverged is never on the front."""
    last = runs[runs.steps == runs.steps.max()].drop_duplicates(["method", "seed"]).fillna({"val_loss": np.inf})
    endings = last.groupby("method").agg(
        loss=("val_loss", "mean"), low=("val_loss", "min"), high=("val_loss", "max"), sent=("slow_link_bytes", "mean")
    )
    endings = endings.sort_values(["sent", "loss"])
    return endings.assign(front=endings.loss < endings.loss.cummin().shift(fill_value=np.inf))


def interpolate_times(runs: pd.DataFrame, alone: Mapping[str, float], target: float) -> pd.DataFrame:
    """Return geometric mean seconds to a loss, [bandwidths, methods], for those that reach it on every seed.

    Args:
        alone: The seconds per step on one site, by method. The fastest becomes the column :data:`ALONE`.
    """
    finished = runs.dropna(subset="val_loss").sort_values("steps")

    def average(rows: pd.DataFrame) -> pd.DataFrame:
        times = {
            key: np.interp(-target, -one.val_loss.cummin(), one.seconds, right=np.nan)
            for key, one in rows.groupby(["bandwidth", "seed", "method"])
        }
        return np.exp(np.log(pd.Series(times).unstack().dropna(axis=1)).groupby(level=0).mean())

    one_site = average(finished.assign(seconds=finished.steps * finished.method.map(alone)))
    return average(finished).assign(**{ALONE: one_site.min(axis=1)})


def build_paragraphs(runs: pd.DataFrame, alone: Mapping[str, float]) -> Iterator[str]:
    """Yield the contents of ``tables.md``."""
    endings = summarize_endings(runs)
    rows = [
        [
            label,
            f"{x.loss:.3f} ({x.low:.3f} to {x.high:.3f})",
            f"{x.loss - endings.loss[BASELINE]:+.3f}",
            f"{x.sent / 1e6:.3g}",
            "yes" if x.front else "",
        ]
        for label, x in endings.iterrows()
    ]
    recipes = endings[endings.index.str.startswith("Orth-Dion") & (endings.high <= endings.high[BASELINE])]
    yield "# Tables of the compression recipe study"
    yield f"Recipe with the fewest bytes that reaches {BASELINE}'s loss: {next(iter(recipes.index), 'none')}."
    yield table(["method", "final loss (seeds)", f"minus {BASELINE}'s", "slow-link MB", "on the front"], rows)
    yield "A method that is below a target at the smallest budget gets that budget's time, which is an upper bound."
    for steps, target in runs[runs.method == BASELINE].groupby("steps").val_loss.max()[::-1].items():
        times = interpolate_times(runs, alone, target)
        rows = [
            [label, *(_list_wins(times, label, rival) for rival in (ALONE, LOCAL)), *map("{:.3g}".format, times[label])]
            for label in times
        ]
        yield f"## Seconds to {target:.3f}, {BASELINE}'s loss after {steps} steps"
        yield table(["method", "beats one site at", f"beats {LOCAL} at", *map(rate, times.index)], rows)
        yield f"Not reached on every seed: {'; '.join(endings.index.difference(times.columns)) or 'none'}."


def _list_wins(times: pd.DataFrame, label: str, rival: str) -> str:
    wins = times.index[times[label] < times.get(rival, np.inf)]
    return "all" if len(wins) == len(times) else ", ".join(map(rate, wins)) or "none"


@style.with_style
def draw_figure(runs: pd.DataFrame, alone: Mapping[str, float], file: Path) -> None:
    """Plot final loss against slow-link bytes, and time to the baseline's loss against bandwidth."""
    endings = summarize_endings(runs)
    times = interpolate_times(runs, alone, endings.high[BASELINE])
    figure, (first, left_out) = style.new_figure(5.5, 2)
    figure.set_figwidth(10.0)
    # The two panels have different y axes.
    second = figure.add_subplot(1, 2, 2)
    left_out.remove()
    front = endings[endings.front]
    first.plot(endings.sent, endings.loss, ".", color=style.GRAY)
    first.step(front.sent, front.loss, where="post", color=style.GRAY)
    named = endings[endings.front | ~endings.index.str.startswith("Orth-Dion")]
    for label, look in style.line_styles([*named.index]).items():
        if not label.startswith("Orth-Dion"):  # the styles repeat on a long front
            first.annotate(label, (named.sent[label], named.loss[label]), xytext=(4, 4), textcoords="offset points")
        first.plot(named.sent[label], named.loss[label], label=label, **look.keywords())
        if label in times:
            second.plot(times.index, times[label], **look.keywords())
    second.axhline(times[ALONE].min(), label=ALONE, **style.ONE_SITE_LINE)
    first.set(xscale="log", xlabel="Slow-link MB", ylabel="Final loss (nats per token)")
    second.set(yscale="log", ylabel=f"Simulated seconds to {endings.high[BASELINE]:.3f}")
    style.set_log_ticks(first.xaxis, *first.get_xlim(), lambda size: f"{size / 1e6:g}")
    style.set_log_ticks(second.yaxis, *second.get_ylim(), style.plain_number)
    style.set_bandwidth_axis(second, [*times.index])
    figure.legend(loc="outside upper center", ncols=3)
    figure.savefig(file, dpi=style.DPI, metadata={"Software": None})
