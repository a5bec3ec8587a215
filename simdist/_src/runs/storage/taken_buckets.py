"""The entries of ``summary.json`` that name the numbers which ``overlap.buckets: auto`` took."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

_KEYS = ("buckets", "other_buckets")


def summarize_buckets(taken: Mapping[int, int], weigh: Callable[[int], float] = lambda step: 1) -> dict[str, Any]:
    """Return the entries of a summary: the number that most steps took, and any others.

    >>> summarize_buckets({1: 8, 2: 1, 3: 1})
    {'buckets': 1, 'other_buckets': [8]}

    Args:
        taken: the number that ``auto`` took, by step.
        weigh: returns how many of the run's steps a step stands for.
    """
    weights: dict[int, float] = defaultdict(float)
    for step in sorted(taken, reverse=True):  # the later steps win a tie, because the earlier ones are the start-up
        weights[taken[step]] += weigh(step)
    if not weights:
        return {}
    usual = max(weights, key=weights.__getitem__)
    others = sorted(weights.keys() - {usual})
    return {"buckets": usual, **({"other_buckets": others} if others else {})}


def select_buckets(summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of :func:`summarize_buckets` in a whole summary."""
    return {key: summary[key] for key in _KEYS if summary.get(key)}


def replace_buckets(summary: Mapping[str, Any], buckets: Mapping[str, Any]) -> dict[str, Any]:
    """Return a summary with other entries. Outdated ones become None, so that merging it into the former hides them."""
    return {**summary, **dict.fromkeys(select_buckets(summary)), **buckets}


def describe_buckets(summary: Mapping[str, Any]) -> str:
    """Return the entries of :func:`summarize_buckets` as text, which is empty if there are none.

    >>> describe_buckets({"buckets": 1, "other_buckets": [8]})
    '1 (8 in some steps)'
    """
    others = " or ".join(map(str, summary.get("other_buckets") or ()))
    return f"{summary.get('buckets') or ''}{f' ({others} in some steps)' if others else ''}"
