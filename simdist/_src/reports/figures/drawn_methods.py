"""The methods that a figure draws as lines or bars, if there are too many for all to be legible."""

from __future__ import annotations

import math
from dataclasses import replace
from weakref import WeakKeyDictionary

from simdist._src.reports.compare.comparison import MAX_SHOWN_METHODS, Comparison
from simdist._src.reports.compare.winners import list_winners

_drawn: WeakKeyDictionary[Comparison, Comparison] = WeakKeyDictionary()


def select_drawn(comparison: Comparison) -> Comparison:
    """Return the comparison of the baseline, all winners, and as many of the next fastest methods as a figure holds.

    It has the same target and winners, so that a figure agrees with the conclusion.
    """
    if len(comparison.shown) <= MAX_SHOWN_METHODS:
        return comparison
    if comparison not in _drawn:
        winners = [*list_winners(comparison), *comparison.ranges_across_sites]
        labels = {label for fastest in winners for label in fastest.labels[:1] if not fastest.is_one_site}
        labels.add((comparison.baseline or comparison.shown[0]).label)
        if comparison.one_site:
            labels.add(comparison.one_site.method)
        gaps = _measure_gaps(comparison)
        others = [method for method in comparison.shown if method.label not in labels]
        others.sort(key=lambda method: (gaps.get(method.label, math.inf), method.settings[0].loss))
        labels.update(method.label for method in others[: max(0, MAX_SHOWN_METHODS - len(labels))])
        _drawn[comparison] = replace(
            comparison, shown=[method for method in comparison.shown if method.label in labels]
        )
    return _drawn[comparison]


def describe_drawn(comparison: Comparison) -> str:
    """Return a phrase on the methods that :func:`select_drawn` keeps; empty if it keeps all."""
    drawn = len(select_drawn(comparison).shown)
    total = len(comparison.shown)
    return f"the baseline and the fastest methods, {drawn} of {total}" if drawn < total else ""


def _measure_gaps(comparison: Comparison) -> dict[str, float]:
    """Return how close each method that reaches the target comes to the fastest on any network, as a log ratio."""
    if not (comparison.target.exists and comparison.has_simulated_time):
        return {}
    logs = {label: comparison.mean_log_times[label] for label in comparison.reaching}
    best = [min(column) for column in zip(*logs.values(), strict=True)]
    return {label: float((log_times - best).min()) for label, log_times in logs.items()}
