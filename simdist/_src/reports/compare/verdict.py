"""The one rule by which every output names a winner or a tie.

A choice is beaten if another one is better by more than the uncertainty of their difference. The choices that none
beats are the leaders: a single leader is the winner, and several tie. An upper bound beats what is above it, but is
beaten only by what is below its whole range. ``templates/verdict.js`` applies the same rule to the link that a page's
reader types.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np

from simdist._src.runs.storage.schemas import Column

#: The smallest difference of logarithms that names a winner. A smaller one would print as a ratio of 1.00.
RESOLUTION = 0.005
#: Stands for the index of the winner where there is none.
TIE = -1
#: How the truth relates to a number: it is that number, at most or at least that, or on an unknown side of it.
type Bound = Literal["", "≤", "≥", "?"]


@dataclass(frozen=True, eq=False)
class Uncertainty:
    """The half-width of the interval of the difference between any two choices.

    Attributes:
        indices: each choice's row and column. Choices that share their losses share an index.
        half_widths: [rows, columns, ...], with zeros on the diagonal.
        coverage: the share of such intervals that contain the truth; None if their width is assumed.
        overshoots: by how much more than its half-width a column's value may exceed the truth, relative to a row's,
            because it is an upper bound. It has the shape of ``half_widths``, or is None if no value is one.
    """

    indices: Mapping[str, int]
    half_widths: Column
    coverage: float | None = None
    overshoots: Column | None = None

    @property
    def name(self) -> str:
        """What every output calls the intervals, such as ``95% interval``."""
        return "assumed range" if self.coverage is None else f"{self.coverage:.0%} interval"

    def select(self, labels: Iterable[str]) -> Column:
        """Return by how much a column's lag behind a row may be overstated: [labels, labels, ...]."""
        rows = np.array([self.indices[label] for label in labels], dtype=int)
        whole = self.half_widths if self.overshoots is None else self.half_widths + self.overshoots
        return np.asarray(whole[np.ix_(rows, rows)])

    def reduce(self, function: Callable[[Column], Column]) -> Uncertainty:
        """Return the uncertainty with ``function`` applied to its arrays, which selects from their trailing dims."""
        overshoots = None if self.overshoots is None else function(self.overshoots)
        return replace(self, half_widths=function(self.half_widths), overshoots=overshoots)

    def find_bound(self, one: str, other: str) -> Bound:
        """Return how the true difference of ``one`` minus ``other`` relates to that of their values."""
        if self.overshoots is None:
            return ""
        row = self.indices[one]
        column = self.indices[other]
        if self.overshoots[column, row]:
            return "?" if self.overshoots[row, column] else "≤"
        return "≥" if self.overshoots[row, column] else ""

    def between(self, one: str, other: str) -> float:
        """Return the half-width between two choices."""
        return float(self.half_widths[self.indices[one], self.indices[other]])

    def add_borrowers(self, sources: Mapping[str, str]) -> Uncertainty:
        """Add choices that borrow the losses of others, as one site alone does, given label -> source."""
        borrowed = {label: self.indices[source] for label, source in sources.items()}
        return replace(self, indices={**self.indices, **borrowed})


@dataclass(frozen=True)
class Verdict:
    """The outcome of :func:`decide` at one point.

    Attributes:
        leaders: the choices that have a value and that none beats, the best first.
        undecided: the choices that have only a lower bound, which does not rule them out.
        behind: the choices that are beaten.
        runner_up: the choice with the second-best value; empty if no other has one.
        lead: the runner-up's value minus the best; zero without a runner-up.
        half_width: the uncertainty of ``lead``.
        regret: the most by which any leader may be worse than the best choice.
        lead_bound: whether ``lead`` is only a bound.
    """

    leaders: tuple[str, ...]
    undecided: tuple[str, ...]
    behind: tuple[str, ...]
    runner_up: str
    lead: float
    half_width: float
    regret: float
    lead_bound: Bound = ""

    @property
    def is_tie(self) -> bool:
        return len(self.leaders) > 1

    @property
    def is_decided(self) -> bool:
        """Whether one choice beats all others, including those that have only a bound."""
        return not (self.is_tie or self.undecided)


@dataclass(frozen=True, eq=False)
class Ranking:
    """The outcome of :func:`decide` at every point of a grid of any shape [...].

    Attributes:
        values, least: the arguments of :func:`decide`: [choices, ...].
        half_widths: :meth:`Uncertainty.select`, and ``margins`` the differences that decide: [choices, choices].
    """

    names: tuple[str, ...]
    values: Column
    least: Column
    half_widths: Column
    margins: Column
    uncertainty: Uncertainty | None = None

    @cached_property
    def beats(self) -> Any:
        """The mask of where the choice of the first axis beats that of the second: [choices, choices, ...]."""
        return np.array([self._measure_gaps(index) > 0 for index in range(len(self.names))])

    @cached_property
    def leads(self) -> Any:
        """The mask of the leaders: [choices, ...]."""
        return ~self.beats.any(axis=0) & (self.values < math.inf)

    @cached_property
    def is_undecided(self) -> Any:
        """The mask of the choices whose bounds do not rule them out: [choices, ...]."""
        return ~self.beats.any(axis=0) & (self.values == math.inf) & (self.least < math.inf)

    @property
    def winner(self) -> Any:
        """The index of the only leader, or ``TIE`` where there is a tie or no leader: [...]."""
        return np.where(self.leads.sum(axis=0) == 1, self.leads.argmax(axis=0), TIE)

    def measure_regret(self, index: int) -> Column:
        """Return the most by which a choice may be worse than the best one that has a value: [...]."""
        with np.errstate(invalid="ignore"):
            regrets = self.values[index] - self.least + self._expand(self.margins[index])
        regrets[index] = 0.0
        return np.asarray(np.fmax.reduce(np.where(self.values < math.inf, regrets, 0.0), axis=0))

    def at(self, *place: int) -> Verdict | None:
        """Return the verdict at one point, or None if no choice has a value there."""
        point: Any = (slice(None), *place)
        values = self.values[point]
        order = [int(index) for index in np.argsort(values, kind="stable") if values[index] < math.inf]
        if not order:
            return None
        leaders = [index for index in order if self.leads[point][index]]
        undecided = np.flatnonzero(self.is_undecided[point]).tolist()
        best = order[0]
        second = order[min(1, len(order) - 1)]
        return Verdict(
            leaders=tuple(self.names[index] for index in leaders),
            undecided=tuple(self.names[index] for index in undecided),
            behind=tuple(name for index, name in enumerate(self.names) if index not in (*leaders, *undecided)),
            runner_up=self.names[second] if order[1:] else "",
            lead=0.0 if values[second] == values[best] else float(values[second] - values[best]),
            half_width=float(self.half_widths[best, second]),
            regret=max(float(self.measure_regret(index)[place]) for index in leaders),
            lead_bound=self.find_bound(second, best),
        )

    def find_bound(self, one: int, other: int) -> Bound:
        """Return :meth:`Uncertainty.find_bound` for two indices."""
        return self.uncertainty.find_bound(self.names[one], self.names[other]) if self.uncertainty else ""

    def _measure_gaps(self, index: int) -> Column:
        """Return by how much each choice is worse than one of them, beyond their margin: [choices, ...]."""
        with np.errstate(invalid="ignore"):
            gaps = self.least - self.values[index] - self._expand(self.margins[index])
        gaps[index] = 0.0
        return np.asarray(gaps)

    def _expand(self, row: Column) -> Column:
        return row.reshape(-1, *[1] * (self.values.ndim - 1))


def decide(
    values: Mapping[str, Any],
    uncertainty: Uncertainty | None = None,
    least: Mapping[str, Any] = {},
    resolution: float = RESOLUTION,
) -> Ranking:
    """Decide which choices beat which, where lower is better.

    Args:
        values: each choice's value, such as the logarithm of its time, as numbers or arrays of one shape. It is
            infinite if the choice misses the target.
        uncertainty: that of the differences; None if they are exact.
        least: lower bounds of the choices whose true values may be below ``values``. For a method that misses the
            target, that is its whole run.
        resolution: the smallest difference that decides, however certain it is.

    >>> uncertainty = Uncertainty({"a": 0, "b": 1}, np.array([[0.0, 0.2], [0.2, 0.0]]))
    >>> [decide({"a": 1.0, "b": value}, uncertainty).at().leaders for value in (0.7, 1.1, 1.3)]
    [('b',), ('a', 'b'), ('a',)]
    """
    names = tuple(values)
    half_widths = uncertainty.select(names) if uncertainty else np.zeros((len(names), len(names)))
    stacked = np.array([*values.values()], dtype=np.float64)
    bounds = np.array([least.get(name, values[name]) for name in names], dtype=np.float64)
    return Ranking(names, stacked, bounds, half_widths, np.maximum(half_widths, resolution), uncertainty)


def format_tie_cost(regret: float) -> str:
    """Format what a choice among tied ones can cost, given the ``regret`` of their logarithms.

    >>> format_tie_cost(0.1), format_tie_cost(1.0)
    ('at most 11% slower', 'at most 2.8× slower')
    """
    excess = float(np.expm1(regret))
    if excess < 1:
        return f"at most {math.ceil(100 * excess)}% slower"
    return f"at most {np.ceil(10 * excess) / 10 + 1:,g}× slower"


def describe_tie_cost(regret: float, choices: int) -> str:
    """Return :func:`format_tie_cost` as a clause about a number of choices."""
    return f"{'either' if choices == 2 else 'each'} is {format_tie_cost(regret)} than the best"
