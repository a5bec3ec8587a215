"""Print the tables of the token budget study from its arms' CSV files, as ``tables.md`` holds them.

Usage: ``python -m analysis.findings.token_budgets.tables``

Only final losses of finished schedules count. Each seed is interpolated linearly between its budgets, as in reports.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
from scipy import stats

from analysis.findings.recompute import LEVEL, holm, mean, rate, table
from analysis.findings.step_times import add_times

HERE = Path(__file__).parent
BASELINE, ALONE = "AdamW", ", one site alone"
#: Simulated bandwidths that get a table column, in bit/s.
SHOWN = [10**power for power in range(6, 11)]


@cache
def read_arms(name: str) -> pd.DataFrame:
    """Return one CSV file of all finished arms."""
    return pd.concat(map(pd.read_csv, sorted(HERE.glob(f"*/{name}.csv"))), ignore_index=True)


@cache
def read_runs() -> pd.DataFrame:
    """Return a row per method, seed, budget and bandwidth, including the synchronous methods on one site alone."""
    runs = add_times(read_arms("budgets"), pd.read_csv(HERE / "step_times.csv"))
    alone = runs.merge(pd.read_csv(HERE / "one_site.csv"))
    return pd.concat([runs, alone.assign(method=alone.method + ALONE, seconds=alone.steps * alone.step_seconds)])


def read_losses() -> pd.DataFrame:
    """Return final losses, [(budget, seed), methods], with the best method at the largest budget first."""
    losses = read_arms("budgets").groupby(["steps", "seed", "method"]).val_loss.first().unstack()
    return losses[losses.groupby("steps").mean().iloc[-1].sort_values().index]


def choose_targets() -> pd.Series:
    """Return the final loss that the baseline reaches on every seed, by budget, the largest first."""
    return read_losses()[BASELINE].groupby("steps").max()[::-1]


@cache
def interpolate_times(target: float) -> pd.DataFrame:
    """Return seconds to a loss, [(bandwidth, seed), methods], for the methods that reach it on every seed."""
    times = {}
    for key, runs in read_runs().sort_values("steps").groupby(["bandwidth", "seed", "method"]):
        times[key] = np.interp(-target, -runs.val_loss.cummin(), runs.seconds, right=np.nan)
    return pd.Series(times).rename_axis(["bandwidth", "seed", "method"]).unstack().dropna(axis=1)


def average_times(target: float) -> tuple[pd.DataFrame, pd.Series]:
    """Return geometric mean seconds to a loss: [bandwidths, distributed methods], and those of one site alone."""
    means = np.exp(np.log(interpolate_times(target)).groupby("bandwidth").mean())
    alone = means.columns.str.endswith(ALONE)
    return means.loc[:, ~alone], means.loc[:, alone].iloc[0]


def find_break_even(seconds: pd.Series, alone: float) -> float:
    """Return the bandwidth from which ``seconds`` is below ``alone``: 0 if it always is, and inf if it never is."""
    # Time is close to linear in the inverse of the bandwidth.
    inverse = np.interp(alone, seconds[::-1], 1 / seconds.index[::-1], left=0, right=np.inf)
    return float(f"{1 / inverse:.2g}") if inverse else np.inf


def format_seconds(seconds: float) -> str:
    """Format a time with three significant digits and no exponent."""
    return f"{float(f'{seconds:.3g}'):g} s"


def tabulate_times(target: float) -> str:
    """Tabulate the time to a loss, and the bandwidth from which each method beats the best on one site."""
    distributed, alone = average_times(target)
    rows = [[alone.idxmin(), "", *[format_seconds(alone.min())] * len(SHOWN)]]
    for method in read_losses():
        if method not in distributed:
            rows.append([method, "misses the loss", *[""] * len(SHOWN)])
            continue
        even = find_break_even(distributed[method], alone.min())
        verdict = {0: "always", np.inf: "never"}.get(even) or rate(even)
        rows.append([method, verdict, *map(format_seconds, distributed[method][SHOWN])])
    return table([f"to {target:.3f} nats per byte", "beats one site from", *map(rate, SHOWN)], rows)


def tabulate_losses_in_time() -> str:
    """Tabulate the best final loss within the time in which the baseline ends its largest budget on one site."""
    runs = read_runs().groupby(["method", "bandwidth", "steps"])[["seconds", "val_loss"]].mean()
    limit, rows = runs.seconds[BASELINE + ALONE].max(), []
    for method in runs.index.unique("method"):
        curves = (runs.loc[method, bandwidth] for bandwidth in SHOWN)
        losses = (np.interp(limit, curve.seconds, curve.val_loss.cummin(), left=np.nan) for curve in curves)
        rows.append([method, *("no budget ends" if np.isnan(loss) else f"{loss:.3f}" for loss in losses)])
    return table([f"loss within {format_seconds(limit)}", *map(rate, SHOWN)], rows)


def tabulate_budgets() -> str:
    """Tabulate the mean final loss at each budget, and its distance from the baseline's."""
    means = read_losses().groupby("steps").mean()
    cells = {m: [f"{x:.3f} ({x / y - 1:+.1%})" for x, y in zip(means[m], means[BASELINE], strict=True)] for m in means}
    return table(["method", *(f"{steps} steps" for steps in means.index)], [[m, *row] for m, row in cells.items()])


def tabulate_endings() -> str:
    """Tabulate the largest budget: losses, differences paired by seed, and bytes."""
    losses = read_losses().loc[choose_targets().index[0]]
    others = losses.columns.drop(BASELINE)
    chances = dict(
        zip(others, holm([stats.ttest_rel(losses[m], losses[BASELINE]).pvalue for m in others]), strict=True)
    )
    sent = read_runs().groupby("method").slow_link_bytes.max()
    rows = []
    for m in losses:
        gap = [mean(losses[m] - losses[BASELINE]), "yes" if chances[m] < LEVEL else "no"] if m in chances else ["", ""]
        rows.append([m, mean(losses[m]), *gap, f"{sent[m] / 1e6:.0f} MB"])
    return table(["method", "final loss", f"minus {BASELINE}'s", "significant", "slow-link bytes"], rows)


def tabulate_tuning() -> str:
    """Tabulate each arm's chosen settings."""
    rows = []
    for method, trials in read_arms("tuning").fillna({"not_bracketed": ""}).groupby("method"):
        best = trials[trials.chosen].iloc[0]
        chosen = ", ".join(f"{key} {value:g}" for key, value in json.loads(best.settings).items())
        rows.append([method, chosen, ", ".join(best.not_bracketed.split()), len(trials)])
    return table(["method", "chosen", "not bracketed", "trials"], rows)


def build_paragraphs() -> Iterator[str]:
    """Yield the contents of ``tables.md``."""
    yield "# Full tables of the token budget study"
    yield "Printed by `python -m analysis.findings.token_budgets.tables`."
    yield from ("## Final losses", tabulate_endings(), tabulate_budgets(), tabulate_tuning())
    yield from ("## Loss in equal time", "No method trains beyond the largest budget.", tabulate_losses_in_time())
    yield "A method that is below a target at the smallest budget gets that budget's time, which is an upper bound."
    for steps, target in choose_targets().items():
        yield from (f"## Time to {BASELINE}'s loss after {steps} steps", tabulate_times(target))


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(*build_paragraphs(), sep="\n\n")
