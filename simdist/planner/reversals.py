"""The changes, made for all methods alike, under which another method wins a ranking."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

from simdist.planner.core import RunEstimate
from simdist.planner.remedies import MIN_SPEEDUP
from simdist.planner.retiming import retime_step
from simdist.scenario.overrides import override
from simdist.schedules.schedule import Periodic

#: The multiples of each method's interval that are tried, in order.
INTERVAL_FACTORS = (2, 5, 10)


class Reversal(NamedTuple):
    """A change under which ``method`` has ``speedup`` times the throughput of the ranking's winner.

    Attributes:
        change: ``batch``, ``interval`` or ``tf32``.
        settings: the overrides of ``method`` that make the change.
        global_batch: the tokens or examples per step of both.
    """

    change: str
    method: str
    speedup: float
    settings: dict[str, Any]
    global_batch: int


def find_overtaker(days: Mapping[str, float], winners: Collection[str]) -> tuple[str, float] | None:
    """Return the fastest method and its speedup, if it clearly beats the tied ``winners``, given days per token."""
    best = min(days, key=days.__getitem__)
    speedup = min((days[label] for label in winners if label in days), default=0.0) / days[best]
    return (best, speedup) if speedup > MIN_SPEEDUP else None


def find_longer_interval(plans: Mapping[str, RunEstimate], winners: Collection[str]) -> Reversal | None:
    """Return the smallest multiple of all methods' intervals at which a method overtakes the ``winners``."""
    for factor in INTERVAL_FACTORS:
        days = {label: _estimate_days(estimate, factor) for label, estimate in plans.items()}
        if overtaker := find_overtaker(days, winners):
            estimate = plans[overtaker[0]]
            assert isinstance(estimate.scenario.schedule, Periodic)
            settings = {"schedule.every": factor * estimate.scenario.schedule.every}
            return Reversal("interval", *overtaker, settings, estimate.global_batch)
    return None


def find_tf32_reversal(plans: Mapping[str, RunEstimate], tokens: Mapping[str, float] = {}) -> Reversal | None:
    """Return the method that overtakes the fastest of ``plans`` if float32 matmuls run in TF32.

    A low-rank update is mostly such matmuls, and no measurement has validated its time.

    Args:
        tokens: the relative number of tokens that each method needs; by default 1.
    """
    if not plans or not all(estimate.scenario.compute.can_enable_tf32 for estimate in plans.values()):
        return None
    settings = {"compute.tf32": True}
    before = {label: tokens.get(label, 1.0) * estimate.count_days(1) for label, estimate in plans.items()}
    after = {
        label: before[label] * retime_step(estimate, override(estimate.scenario, settings)) / estimate.step_seconds
        for label, estimate in plans.items()
    }
    overtaker = find_overtaker(after, [min(before, key=before.__getitem__)])
    return overtaker and Reversal("tf32", *overtaker, settings, plans[overtaker[0]].global_batch)


def measure_local_step(estimate: RunEstimate) -> float:
    """Return the seconds of a step without a synchronization, which is the shortest."""
    return min(end - start for start, end in pairwise([0.0, *estimate._columns["simulated_seconds"]]))


def _estimate_days(estimate: RunEstimate, factor: int) -> float:
    """Return the days per token if a method that has an interval synchronizes ``factor`` times less often."""
    if not isinstance(estimate.scenario.schedule, Periodic):
        return estimate.count_days(1)
    local = measure_local_step(estimate)
    return estimate.count_days(1) * (local + (estimate.step_seconds - local) / factor) / estimate.step_seconds
