"""The winners of a comparison, and whether they hold under its alternative assumptions."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

from simdist.reports.compare.comparison import Comparison
from simdist.reports.compare.fastest_ranges import FastestRange, round_rate
from simdist.reports.summary_tables.base import TIE_TOLERANCE
from simdist.storage.labels import group_by_reason, join_labels, join_words, quote_label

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


def find_leaders(comparison: Comparison, at: int) -> list[str]:
    """Return the methods that tie for the shortest time on ``data.timed_networks[at]``, without one site alone.

    The time is that to the target or, for runs without losses, that of a step.
    """
    logs: Mapping[str, float]
    if comparison.lacks_losses:
        steps = comparison.data.step_seconds[comparison.data.timed_networks[at][0]]
        logs = {label: math.log(seconds) if seconds else -math.inf for label, seconds in steps.items()}
    else:
        logs = {label: comparison.mean_log_times[label][at] for label in comparison.reaching}
    best = min(logs.values(), default=math.inf)
    return [label for label, log in logs.items() if log == best or log - best < TIE_TOLERANCE]


def list_winners(comparison: Comparison) -> list[FastestRange]:
    """Return the comparison's ranges or, if it has none, the winners from one simulated bandwidth to another.

    The limits are NaN if no bandwidth is common to the runs.
    """
    if comparison.ranges or not count_choices(comparison):
        return comparison.ranges
    alone = comparison.one_site
    winners: list[FastestRange] = []
    for at, rate in enumerate(comparison.timings.common or [math.nan]):
        leaders = find_leaders(comparison, at)
        current = FastestRange(rate, rate, tuple(leaders), False)
        if alone and math.log(alone.seconds) <= min(comparison.mean_log_times[one][at] for one in leaders):
            current = FastestRange(rate, rate, (alone.label,), True)
        if winners and winners[-1].labels == current.labels:
            current = replace(winners.pop(), high=rate)
        winners.append(current)
    return winners


def name_winner(comparison: Comparison, fastest: FastestRange) -> str:
    """Return what is fastest in a range as part of a sentence."""
    if fastest.is_one_site and comparison.one_site:
        return f"{quote_label(comparison.one_site.method)} on one site alone"
    return join_labels(fastest.labels, "or", 3)


def _list_orders(comparison: Comparison) -> dict[tuple[str, ...], tuple[float, ...]]:
    """Return each sequence of winners that results from breaking the ties in some way, with its crossovers."""
    orders: dict[tuple[str, ...], tuple[float, ...]] = {(): ()}
    for fastest in list_winners(comparison):
        extended = {}
        for (order, starts), label in product(orders.items(), fastest.labels):
            if order[-1:] == (label,):
                extended[order] = starts
            else:
                extended[(*order, label)] = (*starts, fastest.low)
        orders = extended
    return {order: starts[1:] for order, starts in orders.items()}


class _Shift(NamedTuple):
    """The factor by which a crossover moves, and its bandwidths in bit/s."""

    factor: float = 1.0
    before: float = math.nan
    after: float = math.nan


def _measure_shift(comparison: Comparison, other: Comparison) -> _Shift | None:
    """Return the largest move of a crossover, or None if the winners or their order change."""
    stated = _list_orders(comparison)
    varied = _list_orders(other)
    if not (shared := stated.keys() & varied.keys()):
        return None
    order = min(sorted(shared), key=len)
    # Without ranges, the limits are only the simulated bandwidths.
    pairs = zip(stated[order], varied[order], strict=True) if comparison.ranges else ()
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
    obstacles = {one.name: one.obstacle for one in comparison.alternatives if one.comparison is None}
    return [f"Not tested {_join_names(names)}, because {why}." for why, names in group_by_reason(obstacles).items()]
