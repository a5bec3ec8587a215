"""The steps at which Hugging Face's Trainer can have logged lines that give only a rounded epoch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from simdist._src.extras.loss_logs.table import Floats, Integers

#: An epoch's length is tried in these fractions of a step if the gradient accumulation is unknown.
_FRACTIONS = 16
#: A finished run that has certainly done this share of its planned steps counts as complete.
_ALMOST_ALL = 0.98
_EPSILON = 1e-7


class EpochLength(NamedTuple):
    """The optimizer ``steps`` of an epoch, and its ``batches`` divided by the gradient accumulation."""

    steps: float
    batches: float

    def convert(self, epochs: Floats) -> Floats:
        """Return the fractional steps at which the Trainer's epoch has these values."""
        whole = np.floor(epochs)
        return np.asarray(whole * self.steps + (epochs - whole) * self.batches)


class Schedule(NamedTuple):
    """The step of each line, and the ``logging_steps`` that gives them, which is 0 for logging once per epoch."""

    steps: Integers
    interval: int


@dataclass(frozen=True)
class PrintedRun:
    """What a printed log states about its lines. Arrays have shape ``(lines,)``.

    Attributes:
        kinds: ``train_loss``, ``val_loss``, or ``train_runtime`` for the summary.
        earliest, latest: the bounds of each epoch before it was rounded.
        lowest, highest: the bounds of each step that follow from anything but its epoch.
        lengths: the possible epoch lengths, each as a lower and an upper bound.
        start: the step from which training resumed, or 0.
        total: the planned number of steps, or 0 if it is unknown.
        intervals: the stated steps between the lines of a kind, or 0 for one line per epoch.
        first_step: the possible values of ``logging_first_step``.
    """

    kinds: NDArray[np.str_]
    earliest: Floats
    latest: Floats
    lowest: Floats
    highest: Floats
    lengths: Sequence[tuple[EpochLength, EpochLength]]
    start: int
    total: int
    intervals: Mapping[str, int]
    first_step: Sequence[bool]

    @property
    def end(self) -> int:
        """The index of the summary, or the number of lines if training has not ended."""
        return int(np.argmax(np.append(self.kinds == "train_runtime", True)))

    def bound_steps(self, shortest: EpochLength, longest: EpochLength) -> tuple[Floats, Floats]:
        """Return the first and the last step of each line, given the bounds of the epoch length."""
        first = np.ceil(shortest.convert(self.earliest) - _EPSILON)
        last = np.floor(longest.convert(self.latest) + _EPSILON)
        return np.maximum.accumulate(np.maximum(first, self.lowest)), np.minimum(last, self.highest)


def list_schedules(run: PrintedRun) -> Iterator[Schedule]:
    """Yield every schedule that agrees with all that the log states, possibly more than once."""
    end = run.end
    is_finished = end < len(run.kinds)
    train, validation = (np.flatnonzero(run.kinds[:end] == kind) for kind in ("train_loss", "val_loss"))
    bounds = [run.bound_steps(*pair) for pair in run.lengths]
    is_complete = is_finished and any(low[end] <= run.total <= high[end] for low, high in bounds)
    if is_complete and run.kinds[end - 1] == "val_loss":  # A coarse epoch does not rule out early stopping.
        is_complete = all(low[end] >= _ALMOST_ALL * run.total for low, _ in bounds)
    for pair, (low, high) in zip(run.lengths, bounds, strict=True):
        if is_complete:
            low[end:] = np.maximum(low[end:], run.total)
        for logged, interval in _list_steps(run, pair, train, low, high):
            # An evaluation follows the training loss of its step, unless that is logged at the end of an epoch.
            steps = low.copy()
            steps[train] = logged
            latest = high.copy()
            latest[train] = logged - bool(interval)
            latest = np.minimum.accumulate(latest[::-1])[::-1]
            for evaluated, _ in _list_steps(run, pair, validation, np.maximum.accumulate(steps), latest):
                steps[validation] = evaluated
                if is_finished and not is_complete:
                    # Early stopping ends a run at an evaluation. The step of any other stop is unknown.
                    if run.kinds[end - 1] == "val_loss" and low[end] <= steps[end - 1]:
                        steps[end:] = steps[end - 1]
                    elif end + 1 < len(steps):
                        continue
                if (low <= steps).all() and (steps <= high).all():
                    yield Schedule(steps.astype(np.int64), interval)


def _list_steps(
    run: PrintedRun, pair: tuple[EpochLength, EpochLength], rows: Integers, low: Floats, high: Floats
) -> Iterator[tuple[Floats, int]]:
    """Yield the steps of one kind of line that lie within the bounds of all lines, each with its interval."""
    if not len(rows):
        yield np.zeros(0), 0
        return
    kind = run.kinds[rows[0]]
    is_train = kind == "train_loss"
    # No line of this kind is missing before the last line of any kind.
    due = low.max() + (is_train or run.end < len(low))
    low = low[rows]
    high = high[rows]

    def fits(steps: Floats, following: float) -> bool:
        return bool(following >= due and (low <= steps).all() and (steps <= high).all() and (np.diff(steps) > 0).all())

    if (
        is_train
        and not run.start
        and run.intervals.get(kind, 1) == 1
        and fits(steps := np.arange(1.0, len(rows) + 1), len(rows) + 1)
    ):
        yield steps, 1  # logging_first_step adds no line if every step is logged.
    # logging_first_step and eval_on_start add a line at the start, and the last step may be evaluated too.
    heads = [[1] * first for first in run.first_step if not (first and run.start)] if is_train else [[], [run.start]]
    tails = [[]] if is_train or not run.total else [[], [run.total]]
    for head, tail in product(heads or [[]], tails):
        if (head and head[0] < low[0]) or (tail and tail[0] > high[-1]):
            continue
        count = len(rows) - len(head) - len(tail)
        if count == 0 and fits(steps := np.array([*head, *tail], float), math.inf):
            yield steps, 0
        if count < 1:
            continue
        middle = slice(len(head), len(head) + count)
        numbers = np.arange(1, count + 1)
        for interval in _list_intervals(run, kind, low[middle], high[middle], due):
            periodic = (run.start // interval + numbers) * interval
            if fits(steps := np.concatenate([head, periodic, tail]), periodic[-1] + interval):
                yield steps, interval
        if run.intervals.get(kind):
            continue
        for ends in _list_epoch_ends(run, pair, low[middle], high[middle]):
            # Training that stops within an epoch ends that epoch.
            if fits(steps := np.minimum(np.concatenate([head, ends[:-1], tail]), run.total or math.inf), ends[-1]):
                yield steps, 0


def _list_epoch_ends(run: PrintedRun, pair: tuple[EpochLength, EpochLength], low: Floats, high: Floats) -> Floats:
    """Return the ends of the epochs that can lie within the bounds, and of the next, as ``(candidates, lines + 1)``."""
    shortest, longest = (length.steps for length in pair)
    epochs = max(1, math.ceil((run.start + 1) / shortest - _EPSILON)) + np.arange(len(low) + 1)
    first = max(shortest, math.floor((low / epochs[:-1]).max()))
    last = min(longest, math.ceil(np.where(high == run.total, math.inf, (high + 1) / epochs[:-1]).min(initial=longest)))
    # Beyond the end of the run, all lengths give the same steps.
    last = min(last, max(first, run.total or last))
    lengths = first + np.arange(math.floor((last - first) * _FRACTIONS) + 1) / _FRACTIONS
    return np.unique(np.floor(np.outer(lengths, epochs) + _EPSILON), axis=0)


def _list_intervals(run: PrintedRun, kind: str, low: Floats, high: Floats, due: float) -> Sequence[int]:
    """Return the intervals whose multiples after the run's start can lie within the bounds and reach ``due``."""
    if kind in run.intervals:
        return [run.intervals[kind]] if run.intervals[kind] else []
    numbers = np.arange(1, len(low) + 1)
    # After resuming, the first line can come at once.
    longest = ((high - run.start)[1:] / numbers[:-1]).min(initial=high[0]) if run.start else (high / numbers).min()
    shortest = max(1, ((low - run.start) / numbers).max(), (due - run.start) / (len(low) + 1))
    return range(math.ceil(shortest), math.floor(longest) + 1)
