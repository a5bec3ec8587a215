"""The errors of the predicted times, winners and crossovers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import combinations, pairwise
from pathlib import Path

import numpy as np
import pandas as pd

from analysis.fidelity.crossover.cases import METHODS, TARGET_LOSS, Link
from simdist._src.reports.compare.loss_metrics import find_crossings

PARTS = ["forward", "backward", "optimizer"]


def find_time_to_target(losses: pd.Series, seconds: pd.Series) -> float:
    """Return when the evaluated ``losses`` reach the target, interpolated as in a report."""
    [index] = find_crossings(losses.to_numpy(), np.array([TARGET_LOSS]))
    return float(np.interp(index, range(len(seconds)), seconds, right=np.inf))


def compare_times(folder: Path, links: Sequence[Link], predictions: pd.DataFrame) -> pd.DataFrame:
    """Return the predicted and measured seconds of each link and method. A turn lasts until the later host ends it."""
    rows = []
    for link in links:
        for method, turns in pd.read_csv(folder / "jobs" / f"{link.name}.csv").groupby("method"):
            later = turns.assign(seconds=turns[PARTS].sum(axis=1)).groupby("step").max()
            measured = find_time_to_target(later.loss, later.seconds.cumsum())
            rows.append({"link": link.name, "buffer": link.buffer, "method": method, "measured": measured})
    times = predictions.merge(pd.DataFrame(rows))
    return times.assign(error=times.predicted / times.measured - 1)


def compare_winners(times: pd.DataFrame) -> pd.DataFrame:
    """Return each link's predicted winner, its predicted lead over the next method, and the measured winner."""
    rows = []
    for link, own in times.set_index("method").groupby("link", sort=False):
        best, second = own.predicted.nsmallest(2)
        winners = {"predicted": own.predicted.idxmin(), "measured": own.measured.idxmin()}
        rows.append({"link": link, "lead": second / best - 1, **winners})
    return pd.DataFrame(rows)


def find_crossovers(times: pd.DataFrame, column: str, methods: Collection[str] = METHODS) -> pd.DataFrame:
    """Return the rates at which two methods' seconds in ``column`` cross, interpolated linearly in 1 / rate."""
    rows = []
    for delay, own in times.groupby("delay"):
        seconds = own.pivot_table(column, index="rate", columns="method")
        for first, second in combinations(methods, 2):
            gaps = seconds[first] - seconds[second]
            for slow, fast in pairwise(gaps.index):
                if (gaps[slow] < 0) != (gaps[fast] < 0):
                    share = gaps[slow] / (gaps[slow] - gaps[fast])
                    rows.append((delay, f"{first} and {second}", 1 / ((1 - share) / slow + share / fast)))
    return pd.DataFrame(rows, columns=["delay", "methods", column])
