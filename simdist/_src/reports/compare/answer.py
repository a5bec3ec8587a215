"""The answer for one link: the fastest choice, its lead over each other, and the bandwidths between which it leads."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.verdict import Bound, Verdict
from simdist._src.runs.storage.labels import rate_label


class Lead(NamedTuple):
    """A choice's time over the fastest one's, with its interval. ``high`` is None if it misses the target."""

    factor: float
    low: float
    high: float | None
    bound: Bound = ""


class Answer(NamedTuple):
    """What is fastest at one bandwidth.

    Attributes:
        seconds: the time of the fastest choice, and ``interval`` the interval from its token multiplier.
        leads: by choice, the fastest first.
        bandwidths: in bit/s, the limits between which a winner stays the winner, or the first of a tie is not beaten.
        is_open: for each limit, whether it is only the end of the simulated bandwidths.
        coverage: that of all intervals; None if their width is assumed.
    """

    verdict: Verdict
    seconds: float
    interval: tuple[float, float]
    leads: Mapping[str, Lead]
    bandwidths: tuple[float, float]
    is_open: tuple[bool, bool]
    coverage: float | None

    @property
    def fastest(self) -> str:
        return self.verdict.leaders[0]

    def describe_bandwidths(self) -> str:
        """Return a sentence on :attr:`bandwidths`."""
        low, high = map(rate_label, self.bandwidths)
        span = f"from {low}{' or less' * self.is_open[0]} to {high}{' or more' * self.is_open[1]}"
        return f"Of these settings, it is {'fastest or tied' if self.verdict.is_tie else 'fastest'} {span}."

    def to_dict(self) -> dict[str, Any]:
        """Return the answer as JSON data, in seconds and bit/s."""
        return {
            "methods": [*self.verdict.leaders],
            "undecided": [*self.verdict.undecided],
            "tie_cost": math.expm1(self.verdict.regret) if self.verdict.is_tie else None,
            "seconds": self.seconds,
            "seconds_interval": [*self.interval],
            "coverage": self.coverage,
            "leads": {label: lead._asdict() for label, lead in self.leads.items() if label != self.fastest},
            "bandwidths": [*self.bandwidths],
        }


def find_answer(race: Race, rate: float, baseline: str | None) -> Answer:
    """Return the answer of a race at a simulated ``rate``. The tokens of the choice ``baseline`` count as exact."""
    grid = race.grid
    ranking = race.rank(grid)
    own = int(np.abs(grid - rate).argmin())
    verdict = ranking.at(own)
    assert verdict is not None  # a comparison has a choice that reaches the loss
    fastest = verdict.leaders[0]
    best = ranking.names.index(fastest)
    times = np.exp(ranking.least[:, own])
    leads = {}
    for index in sorted(range(len(times)), key=lambda index: (index != best, times[index])):
        factor = float(times[index] / times[best])
        low = factor / math.exp(ranking.half_widths[best, index])
        high = factor * math.exp(ranking.half_widths[index, best])
        bound = ranking.find_bound(index, best)
        if math.isinf(ranking.values[index, own]):
            leads[ranking.names[index]] = Lead(factor, low, None, "≥" if bound in ("", "≥") else "?")
        else:
            leads[ranking.names[index]] = Lead(factor, low, high, bound)
    lost = np.flatnonzero(~ranking.leads[best] if verdict.is_tie else ranking.winner != best)
    first = lost[lost < own].max(initial=-1) + 1
    last = lost[lost > own].min(initial=len(grid)) - 1
    spreads = np.exp(race.uncertainty.select([baseline, fastest])) if race.uncertainty and baseline else np.ones((2, 2))
    seconds = float(times[best])
    interval = float(seconds / spreads[0, 1]), float(seconds * spreads[1, 0])
    limits = float(grid[first]), float(grid[last])
    is_open = bool(first == 0), bool(last == len(grid) - 1)
    coverage = race.uncertainty.coverage if race.uncertainty else None
    return Answer(verdict, seconds, interval, leads, limits, is_open, coverage)
