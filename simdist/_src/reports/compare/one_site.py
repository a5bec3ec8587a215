"""The alternative to distributing: the fastest compared method on one site alone, without the slow links."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from simdist._src.reports.compare.interpolation import TimeCurve
from simdist._src.reports.compare.loss_metrics import CurveKind, Target, value_at_targets
from simdist._src.reports.compare.methods import Method
from simdist._src.runs.replay.bandwidth_curve import find_crossing
from simdist._src.runs.storage.config_diff import is_within
from simdist._src.runs.storage.grouping import select_method_settings
from simdist._src.runs.storage.labels import group_by_reason, join_labels
from simdist._src.runs.storage.schemas import Column

_BETWEEN_REPLICAS = ("compression.replicas", "schedule")
_PLAIN_SCHEDULE = "every_step"


class OneSiteTimes(NamedTuple):
    """The workers of one site, and their cumulative seconds for a method's steps at the same global batch: [steps].

    Attributes:
        settings: the timing settings on that site.
        estimate: returns the seconds under a modified copy of ``settings``.
    """

    workers: int
    seconds: Column
    settings: Any = None
    estimate: Callable[[Any], Column] | None = None


class OneSiteReference(NamedTuple):
    """The method that reaches a target loss soonest on one site.

    Attributes:
        seconds: its simulated time to the target, as a geometric mean over seeds.
        pays_from: the bandwidth in bit/s from which a compared method is faster. It is the lowest simulated one if that
            suffices, and None if the highest does not.
        rivals: the methods that may be faster there, because their times are only upper bounds.
    """

    method: str
    workers: int
    seconds: float
    pays_from: float | None
    rivals: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The reference's name in tables and figures."""
        return name_one_site(" or ".join([self.method, *self.rivals]))


def name_one_site(method: str) -> str:
    """Return the label of a method on one site alone."""
    return f"{method}, one site alone"


def list_redundant_on_one_site(scenarios: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the methods that add to another only how replicas compress or synchronize, given scenarios by label.

    One site has no use for that, so they would stand there for the other method, with losses that are not its own.
    """
    changing = {}
    plain = []
    for label, scenario in scenarios.items():
        settings = {"schedule.name": _PLAIN_SCHEDULE} | select_method_settings({**scenario, "steps": None})
        between = {key: settings.pop(key) for key in [*settings] if is_within(key, _BETWEEN_REPLICAS)}
        if between == {"schedule.name": _PLAIN_SCHEDULE}:
            plain.append(settings)
        else:
            changing[label] = settings
    return [label for label, settings in changing.items() if settings in plain]


def find_reference(
    methods: Sequence[Method],
    alone: Mapping[str, OneSiteTimes],
    target: Target,
    curves: Mapping[str, TimeCurve],
) -> OneSiteReference | None:
    """Return the fastest of the methods in ``alone`` that reach the target with every seed, or None if none does.

    Args:
        curves: the times across sites of the methods that reach the target.
    """
    times = average_one_site(methods, alone, np.array([target.loss]), target.curve)
    seconds = {label: float(averaged[0]) for label, averaged in times.items() if np.isfinite(averaged[0])}
    if not seconds:
        return None
    best = min(seconds, key=seconds.__getitem__)
    sending = [
        method.label for method in methods if curves.get(method.label) and method.runs[0].bottleneck_bytes_per_step != 0
    ]
    rates = [find_break_even([*curves[label]], np.array([*curves[label].values()]), seconds[best]) for label in sending]
    rate = min(rates, default=math.inf)
    bounded = (method.label for method in methods if method.label in seconds and method.starts_below(target))
    rivals = tuple(label for label in bounded if label != best)
    return OneSiteReference(best, alone[best].workers, seconds[best], rate if math.isfinite(rate) else None, rivals)


def measure_one_site(method: Method, alone: OneSiteTimes, targets: Column, kind: CurveKind) -> dict[int, Column]:
    """Return seed -> log seconds on one site to each target, infinite where it is missed: [targets]."""
    return {run.seed: np.log(value_at_targets(run.steps, alone.seconds, targets, kind)) for run in method.runs}


def average_one_site(
    methods: Sequence[Method], alone: Mapping[str, OneSiteTimes], targets: Column, kind: CurveKind
) -> dict[str, Column]:
    """Return method -> geometric mean seconds on one site to each target, infinite if a seed misses it: [targets]."""
    seconds = {}
    for method in (method for method in methods if method.label in alone):
        logs = measure_one_site(method, alone[method.label], targets, kind)
        seconds[method.label] = np.exp(np.mean([*logs.values()], axis=0))
    return seconds


def explain_missing_reference(obstacles: Mapping[str, str], has_reference: bool) -> list[str]:
    """Return caveats on one site alone, given why methods that reach the target could not be planned there."""
    notes = [
        f"One site alone is not shown for {join_labels(labels, limit=3)}: {why}."
        for why, labels in group_by_reason(obstacles).items()
    ]
    if not (has_reference or notes):
        notes = ["One site alone is not shown: no method that can run there reaches the target."]
    if notes:
        notes[-1] += " It may be faster; add a run on one site with the same global batch."
    return notes


def find_break_even(rates: Sequence[float], seconds: Column, limit: float) -> float:
    """Return the bandwidth from which ``seconds``, given at ascending ``rates``, stay below ``limit``, or infinity.

    Transfer time is linear in 1 / bandwidth, and is interpolated so.

    >>> find_break_even([1.0, 8.0], np.array([9.0, 2.0]), 5.0), find_break_even([1.0], np.array([9.0]), 5.0)
    (2.0, inf)
    """
    slower = np.flatnonzero(seconds >= limit)
    if not len(slower):
        return rates[0]
    if (last := slower[-1]) == len(rates) - 1:
        return math.inf
    return find_crossing(rates[last], rates[last + 1], seconds[last] - limit, seconds[last + 1] - limit)
