"""A range of bandwidth with what is fastest in it, and a crossover with its interval, as every output shows them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from simdist._src.base.settings.units import parse_rate
from simdist._src.reports.compare.verdict import describe_tie_cost
from simdist._src.runs.storage.labels import join_labels, quote_label, rate_label

#: A summary names at most this many choices of a tie.
MAX_NAMED = 3


@dataclass(frozen=True)
class Crossover:
    """A bandwidth in bit/s at which the choice with the shortest mean time changes from ``below`` to ``above``.

    Attributes:
        low, high: the interval within which the two tie. An end is None if the tie is not resolved on that side.
        regret: the most that either choice can cost within the interval, as the logarithm of a ratio.
    """

    rate: float
    low: float | None
    high: float | None
    below: str = ""
    above: str = ""
    regret: float = 0.0

    @property
    def text(self) -> str:
        """The bandwidth, with the digits that its interval supports, and that interval in the same unit.

        >>> Crossover(47.1e6, 28e6, 63e6).text, Crossover(1.46e9, 4e8, None).text
        ('50 Mbit/s (28 to 63)', '1 Gbit/s (0.4 or more)')
        """
        low = self.low or 0.0
        high = self.high or math.inf
        for digits in (1, 2, 3):
            rounded = float(f"{self.rate:.{digits}g}")
            last_digit = 10.0 ** (math.floor(math.log10(self.rate)) - digits + 1)
            if low <= rounded <= high and 2 * last_digit <= high - low:
                break
        unit = parse_rate(f"1{rate_label(rounded).split()[1]}")
        lower, upper = (f"{float(f'{end / unit:.3g}'):,g}" for end in (low, high))
        ends = f"{upper} or less" if self.low is None else f"{lower} {f'to {upper}' if self.high else 'or more'}"
        return f"{rate_label(rounded)} ({ends})"

    def to_dict(self) -> dict[str, Any]:
        """Return the crossover as plain data."""
        return {
            "bandwidth": self.rate,
            "interval": [self.low, self.high],
            "below": self.below,
            "above": self.above,
            "tie_cost": math.expm1(self.regret),
        }


@dataclass(frozen=True)
class FastestRange:
    """A range of bandwidth in bit/s, and what reaches the target first in it.

    Attributes:
        labels: the winner, or the choices that tie anywhere in the range, the fastest first.
        one_site: those of them that run on one site alone.
        start, end: the crossovers at ``low`` and ``high``, if another winner follows there after a brief tie.
        regret: the most that any of several ``labels`` can cost in the range, as the logarithm of a ratio.
        undecided: the methods that miss the target, but whose whole runs are too short to rule them out.
        is_joined: whether some of ``labels`` tie in only a part of the range, because it stands for several.
    """

    low: float
    high: float
    labels: tuple[str, ...]
    one_site: tuple[str, ...] = ()
    start: Crossover | None = None
    end: Crossover | None = None
    regret: float = 0.0
    undecided: tuple[str, ...] = ()
    is_joined: bool = False

    @property
    def is_tie(self) -> bool:
        return len(self.labels) > 1

    @property
    def is_one_site(self) -> bool:
        """Whether all that win or tie run on one site alone."""
        return self.labels == self.one_site

    @property
    def end_text(self) -> str:
        """The upper limit, with its interval if it is a crossover."""
        return self.end.text if self.end else rate_label(self.high)

    @property
    def span(self) -> str:
        """The range as text, such as ``10 Mbit/s to 300 Mbit/s (240 to 410)``."""
        if self.low == self.high:
            return rate_label(self.low)
        low = self.start.text.partition(" (")[0] if self.start else rate_label(self.low)
        return f"{low} to {self.end_text}" + " (some in part)" * self.is_joined

    @property
    def tie_cost(self) -> str:
        """A clause on the most that choosing any of the tied labels can cost."""
        return describe_tie_cost(self.regret, len(self.labels))

    @property
    def names(self) -> list[str]:
        """Labels for a chart, which shows the first that fits."""
        if self.is_tie:
            if self.is_one_site:
                return [f"one site alone: {len(self.labels)} methods tie", "one site", "tie"]
            labels = [*dict.fromkeys("one site" if label in self.one_site else label for label in self.labels)]
            return [f"tie: {join_labels(labels, 'or', MAX_NAMED)}", "tie"]
        return [self.labels[0], "one site"] if self.is_one_site else [self.labels[0]]


def join_wide_ties(ranges: Sequence[FastestRange]) -> list[FastestRange]:
    """Join neighboring ties that have the same fastest choice, if they have more choices than a summary names.

    A tie on one site alone stays apart, because the choices across sites may be far slower there.
    """
    joined = []
    for _, group in groupby(ranges, lambda fastest: (fastest.is_tie, fastest.is_one_site, fastest.labels[0])):
        parts = [*group]
        labels = tuple(dict.fromkeys(label for part in parts for label in part.labels))
        if len(parts) > 1 and len(labels) > MAX_NAMED:
            alone = tuple(label for label in labels if any(label in part.one_site for part in parts))
            regret = max(part.regret for part in parts)
            parts = [FastestRange(parts[0].low, parts[-1].high, labels, alone, regret=regret, is_joined=True)]
        joined += parts
    return joined


def summarize_ranges(ranges: Sequence[FastestRange], name: Callable[[str], str] = quote_label) -> str:
    """Return ascending ranges as a phrase, such as ``Dion up to 50 Mbit/s (28 to 63), then Muon``."""
    parts = []
    ranges = join_wide_ties(ranges)
    for fastest in ranges:
        names = [*map(name, fastest.labels)]
        *others, last = names if len(names) <= MAX_NAMED else [names[0], f"{len(names) - 1} others"]
        who = f"a tie of {', '.join(others)} and {last}" if others else last
        parts.append(who if fastest is ranges[-1] else f"{who} up to {fastest.end_text}")
    return ", then ".join(parts)


def round_rate(rate: float) -> str:
    """Format a bandwidth in bit/s with two significant digits."""
    return rate_label(float(f"{rate:.2g}"))
