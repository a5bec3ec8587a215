"""The registered tables of the compression recipe study.

``runs`` has a row per method, seed, budget and bandwidth (:func:`analysis.findings.step_times.add_times`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from analysis.findings.recipes.design import BASELINE, LOCAL, QUANTIZED_MUON, RECIPE
from analysis.findings.recompute import rate, table
from analysis.findings.step_times import add_times
from analysis.findings.token_budgets.tables import format_seconds

ALONE = "one site alone"
#: The bandwidths in the tables of times, in bit/s.
_SHOWN = (1e6, 1e7, 1e8, 1e9, 1e10)


class StudyResults(NamedTuple):
    """The study's CSV files. ``alone`` has the exact methods' seconds per step on one site."""

    runs: pd.DataFrame
    tuning: pd.DataFrame
    alone: dict[str, float]

    @classmethod
    def read(cls, folder: Path) -> StudyResults:
        names = ("budgets", "step_times", "tuning", "one_site")
        losses, times, tuning, alone = (pd.read_csv(folder / f"{name}.csv") for name in names)
        return cls(add_times(losses, times), tuning, dict(zip(alone.method, alone.step_seconds, strict=True)))


def summarize_endings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return each method's final losses and bytes, fewest bytes first. One that diverged is never on a front.

    The column ``front`` marks the front of all methods, and ``recipe_front`` that of Orth-Dion's recipes alone.
    """
    last = runs[runs.steps == runs.steps.max()].drop_duplicates(["method", "seed"]).fillna({"val_loss": np.inf})
    endings = last.groupby("method").agg(
        loss=("val_loss", "mean"), low=("val_loss", "min"), high=("val_loss", "max"), sent=("slow_link_bytes", "mean")
    )
    endings = endings.sort_values(["sent", "loss"])
    recipes = endings.loss.where(endings.index.str.startswith(RECIPE), np.inf)
    return endings.assign(front=_mark_front(endings.loss), recipe_front=_mark_front(recipes))


def _mark_front(losses: pd.Series) -> pd.Series:
    return losses < losses.cummin().shift(fill_value=np.inf)


def find_best_recipe(endings: pd.DataFrame, statistic: str = "loss", family: str = RECIPE) -> str | None:
    """Return the recipe with the fewest bytes whose final loss is at most the baseline's worst.

    Args:
        statistic: ``high`` requires that of every seed, as registered, and ``loss`` of their mean.
        family: The start of the labels among which to choose.
    """
    reaches = endings.index.str.startswith(family) & (endings[statistic] <= endings.high[BASELINE])
    return next(iter(endings.index[reaches]), None)


def list_targets(runs: pd.DataFrame) -> pd.Series:
    """Return the baseline's worst final loss by budget, the largest budget first."""
    return runs[runs.method == BASELINE].groupby("steps").val_loss.max()[::-1]


def select_target(runs: pd.DataFrame) -> float:
    """Return the lowest target that the best recipe reaches on every seed."""
    endings = summarize_endings(runs)
    worst = endings.high[find_best_recipe(endings) or BASELINE]
    return float(next(target for target in list_targets(runs) if worst <= target))


def interpolate_times(runs: pd.DataFrame, alone: Mapping[str, float], target: float) -> pd.DataFrame:
    """Return geometric mean seconds to a loss, [bandwidths, methods], for those that reach it on every seed.

    Args:
        alone: The seconds per step on one site, by method. The fastest becomes the column :data:`ALONE`.
    """
    one_site = _interpolate(runs, "steps", target).iloc[0] * pd.Series(alone)
    return _interpolate(runs, "seconds", target).assign(**{ALONE: one_site.min()})


def _interpolate(runs: pd.DataFrame, column: str, target: float) -> pd.DataFrame:
    finished = runs.dropna(subset="val_loss").sort_values("steps")
    values = {
        key: np.interp(-target, -one.val_loss.cummin(), one[column], right=np.nan)
        for key, one in finished.groupby(["bandwidth", "seed", "method"])
    }
    return np.exp(np.log(pd.Series(values).unstack().dropna(axis=1)).groupby(level=0).mean())


def describe_wins(own: pd.Series, rival: pd.Series | float | None) -> str:
    """Return the bandwidths at which the times ``own`` are below those of a ``rival``, if that reaches the loss."""
    if rival is None:
        return "always"
    leads = rival - own
    parts = []
    for (slow, before), (fast, after) in pairwise(leads.items()):
        if (before > 0) != (after > 0):
            # Times are close to linear in the inverse of the bandwidth.
            inverse = 1 / slow + (1 / fast - 1 / slow) * before / (before - after)
            parts.append(f"{'from' if after > 0 else 'below'} {rate(float(f'{1 / inverse:.2g}'))}")
    return ", ".join(parts) or ("always" if leads.iloc[0] > 0 else "never")


def format_tables(results: StudyResults) -> str:
    """Return the contents of ``tables.md``."""
    paragraphs = [
        "# Tables of the compression recipe study",
        "`python -m analysis.findings.recipes --report` writes this page from the CSV files beside it.",
        *_describe_endings(results),
        *_describe_times(results),
        *describe_tuning(results.tuning),
    ]
    return "\n\n".join(paragraphs) + "\n"


def _describe_endings(results: StudyResults) -> Iterator[str]:
    endings = summarize_endings(results.runs)
    steps = results.runs.steps.max()
    rows = [
        [
            label,
            f"{x.loss:.3f} ({x.low:.3f} to {x.high:.3f})",
            f"{x.loss - endings.loss[BASELINE]:+.3f}",
            f"{x.sent / steps / 1e3:.1f} kB",
            "of all" if x.front else "of recipes" if x.recipe_front else "",
        ]
        for label, x in endings.iterrows()
    ]
    yield "## Final loss against bytes"
    statistics = {"On every seed": "high", "In the mean": "loss"}
    for kind, family in {"recipe": RECIPE, "quantized Muon": QUANTIZED_MUON}.items():
        yield f"The {kind} with the fewest bytes that reaches {BASELINE}'s worst final loss:"
        best = {name: find_best_recipe(endings, key, family) for name, key in statistics.items()}
        yield "\n".join(f"- {name}: {label or 'none'}." for name, label in best.items())
    yield table(["method", "final loss (seeds)", f"minus {BASELINE}'s", "slow link per step", "front"], rows)


def _describe_times(results: StudyResults) -> Iterator[str]:
    runs = results.runs
    yield "## Time to a loss"
    yield "A method that is below a target at the smallest budget gets that budget's time, which is an upper bound."
    for steps, target in list_targets(runs).items():
        times = interpolate_times(runs, results.alone, target)
        shown = times.loc[times.index.intersection(_SHOWN)]
        rows = [
            [label, *_compare_with_rivals(times, label), *map(format_seconds, shown[label])]
            for label in times.iloc[0].sort_values().index
        ]
        missed = sorted(set(runs.method) - set(times.columns))
        yield f"### To {target:.3f}, {BASELINE}'s loss after {steps} steps"
        yield table(["method", "beats one site", f"beats {LOCAL}", *map(rate, shown.index)], rows)
        yield "Not reached on every seed:" + ("\n\n" + "\n".join(f"- {one}" for one in missed) if missed else " none.")


def _compare_with_rivals(times: pd.DataFrame, label: str) -> list[str]:
    return [
        "" if label in (rival, ALONE) else describe_wins(times[label], times.get(rival)) for rival in (ALONE, LOCAL)
    ]


def describe_tuning(tuning: pd.DataFrame) -> Iterator[str]:
    """Yield the section with each method's chosen settings."""
    trials = tuning.groupby("method").size()
    rows = []
    for x in tuning[tuning.chosen].itertuples():
        chosen = ", ".join(f"`{key}` {value:g}" for key, value in json.loads(x.settings).items())
        rows.append([x.method, trials[x.method], chosen, "" if pd.isna(x.not_bracketed) else x.not_bracketed])
    yield "## Tuned settings"
    yield table(["method", "trials", "chosen", "not bracketed"], rows)
