"""The rule of ``overlap.buckets: auto``.

A step takes the number of buckets with which it is shortest on average if it runs alone. The average is over a fixed
sample of the run's stragglers and link rates. The choice needs no later step and is the same in every repetition of the
step, so a run in progress, its retiming, its plan and a real job all make the same one.

- A step that sends other messages, such as an uncompressed warm-up, can take another number. A real job keeps the
  number that follows the start-up, so its warm-up can be slower than simulated.
- A short run can have more or fewer stragglers than their mean, so that another number would have been faster.
- Outages end, and so do not count.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeGuard

from simdist._src.clock.communication.descriptors import StepOps, WaveOps
from simdist._src.clock.timing.overlap.bucket_stages import crosses_replicas, get_scope
from simdist._src.clock.timing.overlap.dataflow import AUTO, MAX_AUTO_BUCKETS, Dataflow, count_divided_units
from simdist._src.clock.timing.overlap.policy import Overlap

BUCKETS_KEY = "overlap.buckets"
_CANDIDATES = (1, 2, 4, MAX_AUTO_BUCKETS)
#: More buckets need more memory, so they must save more than the rounding error of a step.
_MIN_SAVING = 1e-9


class ExchangeKind(NamedTuple):
    """The numbers of buckets that a step may take, and the messages between replicas that they divide."""

    counts: tuple[int, ...]
    messages: WaveOps


def chooses_buckets(overlap: Overlap) -> TypeGuard[Dataflow]:
    """Return whether a policy leaves its number of buckets to the clock."""
    return isinstance(overlap, Dataflow) and overlap.buckets == AUTO


def fix_buckets(overlap: Overlap, buckets: int | None) -> Overlap:
    """Return a policy with ``buckets`` in place of ``auto``. None leaves it as it is."""
    return overlap.model_copy(update={"buckets": buckets}) if buckets and chooses_buckets(overlap) else overlap


def delegate_choice(overlap: Overlap, resolve: Callable[[StepOps], int | None]) -> Overlap:
    """Return a policy whose ``auto`` is what ``resolve`` returns for each step, under any conditions."""
    if not chooses_buckets(overlap):
        return overlap
    delegated = overlap.model_copy()
    delegated._resolve = resolve
    return delegated


def list_bucket_counts(overlap: Overlap, step: StepOps) -> list[int]:
    """Return the ascending numbers that ``auto`` tries for a step; none if the number is given or has no effect."""
    units = count_divided_units(step) if chooses_buckets(overlap) else 0
    return sorted({min(count, units) for count in _CANDIDATES}) if units else []


def list_policies(overlap: Overlap, step: StepOps) -> list[Overlap]:
    """Return every policy under which a clock may simulate a step."""
    return [fix_buckets(overlap, count) for count in list_bucket_counts(overlap, step)] or [overlap]


def classify_exchange(overlap: Overlap, step: StepOps) -> ExchangeKind | None:
    """Return what decides a step's number of buckets; None if that is given or has no effect."""
    if not (counts := list_bucket_counts(overlap, step)):
        return None
    messages = tuple(op for wave in step for op in wave if crosses_replicas(op) and get_scope(op) is not None)
    return ExchangeKind(tuple(counts), messages)


def choose_buckets(overlap: Overlap, step: StepOps, time_step: Callable[[int], float]) -> int | None:
    """Return the number of buckets that ``auto`` takes for a step; None if the number is given or has no effect.

    Args:
        time_step: returns the step's mean seconds with so many buckets.
    """
    if chooses_buckets(overlap) and overlap._resolve:
        return overlap._resolve(step)
    counts = list_bucket_counts(overlap, step)
    if len(counts) < 2:
        return next(iter(counts), None)
    seconds = {count: time_step(count) for count in counts}
    limit = (1 + _MIN_SAVING) * min(seconds.values())
    return next(count for count in counts if seconds[count] <= limit)
