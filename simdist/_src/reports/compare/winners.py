"""The winners of a comparison, and whether they hold under its alternative assumptions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.fastest_ranges import FastestRange, round_rate
from simdist._src.runs.storage.labels import group_by_reason, join_words, quote_label

#: Crossovers that move by less than this factor count as unchanged.
_MIN_SHIFT = 1.05
#: From this factor on, moving a crossover counts as a change of the conclusion.
_LARGE_SHIFT = 2.0


def count_choices(comparison: Comparison) -> int:
    """Return how many methods, and one site alone, compete for the shortest time."""
    if not comparison.has_simulated_time:
        return 0
    if comparison.lacks_losses:
        return 0 if comparison.data.mixes_problems else len(comparison.shown)
    return len(comparison.reaching) + bool(comparison.one_site) if comparison.target.exists else 0


def list_winners(comparison: Comparison, with_one_site: bool = True) -> list[FastestRange]:
    """Return the comparison's ranges, also for one bandwidth, one choice or runs without losses.

    The limits are NaN if no bandwidth is common to the runs.
    """
    if not count_choices(comparison):
        return []
    ranges = (comparison.race if with_one_site else comparison.race_across_sites).ranges
    return ranges if comparison.timings.common else [replace(span, low=math.nan, high=math.nan) for span in ranges]


def name_choice(comparison: Comparison, label: str) -> str:
    """Return a method, or one site alone, as part of a sentence."""
    alone = comparison.one_site
    if alone is None or label != alone.label:
        return quote_label(label)
    return "one site alone" if alone.rivals else f"{quote_label(alone.method)} on one site alone"


def name_winner(comparison: Comparison, fastest: FastestRange) -> str:
    """Return what wins or ties in a range as part of a sentence."""
    return join_words([name_choice(comparison, label) for label in fastest.labels], "or", 4)


def _have_shared_order(stated: Sequence[FastestRange], varied: Sequence[FastestRange]) -> bool:
    """Return whether the ties can be broken so that both lists of ranges have the same winners in the same order.

    That is so if the lists can be walked side by side, with a label in common at every step.
    """
    reached = {(-1, -1)}
    for (row, one), (column, other) in product(enumerate(stated), enumerate(varied)):
        follows = reached & {(row - 1, column - 1), (row - 1, column), (row, column - 1)}
        if follows and {*one.labels} & {*other.labels}:
            reached.add((row, column))
    return (len(stated) - 1, len(varied) - 1) in reached


class _Shift(NamedTuple):
    """The factor by which a crossover moves, and its bandwidths in bit/s."""

    factor: float = 1.0
    before: float = math.nan
    after: float = math.nan


def _measure_shift(comparison: Comparison, other: Comparison) -> _Shift | None:
    """Return the largest move of a crossover between two winners, or None if the winners or their order change."""
    if not _have_shared_order(list_winners(comparison), list_winners(other)):
        return None
    stated, varied = (
        {(span.end.below, span.end.above): span.end.rate for span in compared.ranges if span.end}
        for compared in (comparison, other)
    )
    pairs = [(rate, varied[labels]) for labels, rate in stated.items() if labels in varied]
    return max((_Shift(max(pair) / min(pair), *pair) for pair in pairs), default=_Shift())


def _list_shifts(comparison: Comparison) -> dict[str, _Shift]:
    shifts = {name: _measure_shift(comparison, other) for name, _, other, _ in comparison.alternatives if other}
    return {name: shift for name, shift in shifts.items() if shift}


def winners_hold(comparison: Comparison, other: Comparison) -> bool:
    """Return whether ``other`` has the same winners in the same order. A tie that forms or breaks changes nothing."""
    return _measure_shift(comparison, other) is not None


def describe_changed_winners(comparison: Comparison) -> list[str]:
    """Return a sentence on each assumption that overturns the winners or moves a crossover far, after any summary."""
    changes = {
        name: ", then ".join(name_winner(other, fastest) for fastest in list_winners(other))
        for name, _, other, _ in comparison.alternatives
        if other and not winners_hold(comparison, other)
    }
    start = "The winner changes" if len(list_winners(comparison)) == 1 else "The winners change"
    sentences = [f"{start} {name}, to {winners}." for name, winners in changes.items()]
    sentences += [
        f"The crossover at {round_rate(shift.before)} moves to {round_rate(shift.after)} {name}."
        for name, shift in _list_shifts(comparison).items()
        if shift.factor >= _LARGE_SHIFT
    ]
    return [f"{start} {_join_names([*changes])}.", *sentences] if len(changes) > 1 else sentences


def describe_holding_winners(comparison: Comparison) -> list[str]:
    """Return a sentence on the assumptions that keep the winners and roughly their ranges, if there are any."""
    holding = {name: shift.factor for name, shift in _list_shifts(comparison).items() if shift.factor < _LARGE_SHIFT}
    if not holding:
        return []
    start = "The winner holds" if len(list_winners(comparison)) == 1 else "The winners hold"
    factor = max(holding.values())
    moves = f"; crossovers move by up to {factor:.2g}×" if factor >= _MIN_SHIFT else ""
    return [f"{start} {_join_names([*holding])}{moves}."]


def _join_names(names: Sequence[str]) -> str:
    """Join the names of assumptions, of which neighbors share the words at their start and end.

    >>> _join_names(["with overlap", "with 9% less compute time", "with 7% more compute time"])
    'with overlap and with 9% less or 7% more compute time'
    """
    merged: list[list[str]] = []
    for words in map(str.split, names):
        if merged and len(words) > 3 and merged[-1][-2:] == words[-2:] and merged[-1][0] == words[0]:
            merged[-1] = [*merged[-1][:-2], "or", *words[1:]]
        else:
            merged.append(words)
    return join_words([*map(" ".join, merged)])


def describe_untested(comparison: Comparison) -> list[str]:
    """Return sentences on the assumptions that could not be tested."""
    obstacles = {
        alternative.name: alternative.obstacle
        for alternative in comparison.alternatives
        if alternative.comparison is None
    }
    return [f"Not tested {_join_names(names)}, because {why}." for why, names in group_by_reason(obstacles).items()]
