"""The registered tables of the interval study. Its ``steps`` count micro-batches, whatever an arm accumulates."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, product
from pathlib import Path

import pandas as pd

from analysis.findings.intervals import design
from analysis.findings.recipes import design as recipes
from analysis.findings.recipes import outcomes
from analysis.findings.recipes.outcomes import ALONE, StudyResults
from analysis.findings.recompute import HERE, rate, table
from analysis.findings.step_times import add_times
from analysis.findings.token_budgets.tables import format_seconds

BASELINE = design.format_label(recipes.BASELINE, 1)
#: The bandwidths in the tables of times, in bit/s.
_SHOWN = [10.0**power for power in range(6, 11)]


def read_results(folder: Path) -> StudyResults:
    """Return the study's CSV files, with the arms that it takes from the recipe study."""
    names = ("losses", "step_times", "tuning", "one_site")
    losses, times, tuning, alone = (pd.read_csv(folder / f"{name}.csv") for name in names)
    labels = {arm.method: label for label, arm in design.build_arms().items() if not arm.axes}
    earlier = pd.read_csv(HERE / "recipes" / "budgets.csv")
    reused = earlier[earlier.method.isin(labels)].replace({"method": labels})
    losses = pd.concat([losses.rename(columns={"batches": "steps"}), reused])
    seconds = dict(zip(alone.method, alone.step_seconds, strict=True))
    return StudyResults(add_times(losses, times), tuning, seconds)


def describe_front(times: pd.DataFrame) -> str:
    """Return a Markdown list of the fastest column of ``times``, [bandwidths, arms], by range of bandwidths."""
    lines = []
    for label, pairs in groupby(times.idxmin(axis=1).items(), key=lambda pair: pair[1]):
        rates = [bandwidth for bandwidth, _ in pairs]
        lines.append(f"- {' to '.join(map(rate, dict.fromkeys([rates[0], rates[-1]])))}: {label}")
    return "\n".join(lines)


def format_tables(results: StudyResults) -> str:
    """Return the contents of ``tables.md``."""
    missing = [label for label in design.build_arms() if label not in set(results.runs.method)]
    paragraphs = [
        "# Tables of the interval study",
        "`python -m analysis.findings.intervals --report` writes this page from the CSV files beside it.",
        *([f"**These arms are not trained, so no front is final:** {'; '.join(missing)}."] if missing else []),
        *_describe_endings(results.runs),
        *_describe_times(results),
        *outcomes.describe_tuning(results.tuning),
    ]
    return "\n\n".join(paragraphs) + "\n"


def list_targets(runs: pd.DataFrame) -> pd.Series:
    """Return the baseline's worst final loss by budget, the largest budget first."""
    return runs[runs.method == BASELINE].groupby("steps").val_loss.max()[::-1]


def _describe_endings(runs: pd.DataFrame) -> Iterator[str]:
    endings = outcomes.summarize_endings(runs)
    rows = [
        [
            label,
            f"{x.loss:.3f} ({x.low:.3f} to {x.high:.3f})",
            f"{x.sent / runs.steps.max() * arm.interval / 1e3:.1f} kB",
            f"{x.sent / runs.steps.max() / 1e3:.1f} kB",
            "yes" if x.front else "",
        ]
        for label, arm in sorted(design.build_arms().items(), key=lambda pair: pair[1].interval)
        if label in endings.index
        for x in [endings.loc[label]]
    ]
    yield "## Final loss against bytes"
    yield table(["arm", "final loss (seeds)", "per synchronization", "per 1,024 tokens", "on the front"], rows)


def _describe_times(results: StudyResults) -> Iterator[str]:
    yield "## Time to a loss"
    for (steps, target), latency in product(list_targets(results.runs).items(), design.LATENCIES.values()):
        runs = results.runs[results.runs.latency == latency]
        yield f"### To {target:.3f}, the loss of {BASELINE} after {steps} steps, {latency} apart"
        yield from _describe_race(outcomes.interpolate_times(runs, results.alone, target))


def _describe_race(times: pd.DataFrame) -> Iterator[str]:
    shown = times.loc[times.index.intersection(_SHOWN)]
    rows = [
        [
            label,
            "" if label == ALONE else outcomes.describe_wins(times[label], times[ALONE]),
            *map(format_seconds, shown[label]),
        ]
        for label in times.iloc[0].sort_values().index
    ]
    yield describe_front(times)
    yield table(["arm", "beats one site", *map(rate, shown.index)], rows)
