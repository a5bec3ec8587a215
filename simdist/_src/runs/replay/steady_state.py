"""The search for the steady state of repeated steps, with which a few of them stand for a long run.

One period on an idle network would not do: a transfer that outlasts it delays the next, and a worker that ends early
starts the next one early. The period is therefore repeated until all workers and transfers advance by the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from simdist._src.clock.communication.ledger import Ledger
from simdist._src.runs.replay.recording import ClockReplay, Replay, StepTimeline
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS, TIME_COLUMNS

#: Relative difference up to which workers and transfers advance by the same time.
TOLERANCE = 2e-4
#: The periods after which a backlog that grows evenly is taken to go on growing.
SETTLING_PERIODS = 8


class SteadyState(NamedTuple):
    """The ``periods`` of a replay that stand for all later ones.

    Attributes:
        seconds, error: the time by which the slowest worker or transfer advances in a period, and its uncertainty.
        is_settled: whether these periods repeat. Otherwise they are a sample.
    """

    replayed: ClockReplay
    periods: range
    seconds: float
    error: float
    is_settled: bool


def find_steady_state(
    simulate: Callable[[int], ClockReplay],
    steps: int,
    attempts: Iterable[range],
    tolerance: float = TOLERANCE,
    after: int | None = None,
) -> SteadyState:
    """Return the first of ``attempts`` whose periods repeat within the relative ``tolerance``, or else the last.

    Args:
        simulate: returns a replay of at least so many periods, from an idle network.
        steps: the length of a period.
        attempts: the periods to compare, from 0, in ever longer replays. They are the budget of the search.
        after: the steps before the first period of a run that ends; None for a cycle without end. Only there does a
            growing queue set the pace, and may the repeating periods be fewer than those of the attempt.
    """
    for periods in attempts:
        replayed = simulate(periods.stop)
        states = list_states(replayed, steps, periods.stop, after or 0)[periods.start :]
        found = []
        # A longer window must occur twice, because any that holds one burst of messages advances everything equally.
        for window in range(1, max(1, len(periods) // 2) + 1):
            advances = (states[window:] - states[:-window]) / window
            may_drift = after is None and periods.stop >= SETTLING_PERIODS and len(advances) > 2 * window
            state = SteadyState(replayed, periods, float(advances.mean(axis=0).max()), float(np.ptp(advances)), False)
            if np.ptp(advances, axis=0 if may_drift else None).max() > tolerance * advances.max():
                found.append(state)
            elif after is None:
                return state._replace(periods=periods[-window:], seconds=float(advances[-1].max()), is_settled=True)
            elif len(periods) % window == 0:
                return state._replace(is_settled=True)
    return min(found, key=lambda state: state.error)


def list_states(replayed: ClockReplay, steps: int, periods: int, after: int = 0) -> Column:
    """Return when the workers and each step's transfers start and end the periods: [periods + 1, workers + steps].

    Transfers that end before any worker does cannot affect the next period, and get that worker's time.
    """
    ends = np.pad(replayed.list_ends(), ((steps, 0), (0, 0)))[after : after + (periods + 1) * steps]
    ends = ends.reshape(periods + 1, steps, -1)
    workers = ends[:, -1, :-1]
    transfers = np.maximum(np.maximum.accumulate(ends[:, :, -1]), workers.min(axis=1, keepdims=True))
    return np.hstack([workers, transfers])


def average_periods(state: SteadyState, steps: int) -> Column:
    """Return the mean duration, compute seconds and hidden seconds of each step of a period: [3, steps]."""
    columns = state.replayed.columns
    durations = np.diff(columns["simulated_seconds"], prepend=0.0)
    times = np.array([durations, columns["compute_seconds"], columns["hidden_comm_seconds"]])
    selected = times[:, state.periods.start * steps : state.periods.stop * steps]
    return set_pace(selected.reshape(3, -1, steps).mean(axis=1), state.seconds)


def set_pace(times: Column, seconds: float) -> Column:
    """Return ``times`` for a period of ``seconds``. If a queue of transfers sets the pace, workers wait for it."""
    durations = np.maximum(0.0, times[0])
    wait = seconds - durations.sum()
    return np.array(
        [durations + wait / len(durations) if wait >= 0 else durations * seconds / durations.sum(), *times[1:]]
    )


class SteadyReplay(Replay):
    """A period with the mean ``times`` of :func:`average_periods`.

    Single operations have their times of the shortest of ``state.periods``, and the rest of the mean is spent waiting.
    With ``stretches``, each step is scaled to its mean duration instead.
    """

    def __init__(self, state: SteadyState, times: Column, stretches: bool = False) -> None:
        steps = times.shape[1]
        self.network = state.replayed.network
        self.buckets = state.replayed.buckets
        self.error_seconds = state.error
        self.is_settled = state.is_settled
        self._replayed = state.replayed
        ends = np.array([0.0, *state.replayed.columns["simulated_seconds"]])
        first = steps * min(state.periods, key=lambda period: ends[steps * (period + 1)] - ends[steps * period])
        self._steps = range(first, first + steps)
        self._origin = float(ends[first])
        own = np.diff(ends)[self._steps]
        self._factors = np.divide(times[0], own, out=np.ones(steps), where=stretches & (own > 0))
        durations, compute, hidden = times
        # As in a run, compute that exceeds a step's duration is taken from the exposed time of the other steps.
        exposed = np.maximum(0.0, durations - compute)
        exposed *= max(0.0, (durations - compute).sum()) / (exposed.sum() or 1.0)
        columns = dict(zip(STEP_TIME_COLUMNS, (compute, exposed, hidden), strict=True))
        self.columns = {name: columns.get(name, np.cumsum(durations)).tolist() for name in TIME_COLUMNS}

    @cached_property
    def ledger(self) -> Ledger:
        return self._replayed.build_ledger(self._steps, self._origin)

    def list_overlaps(self) -> Column:
        return np.asarray(self._replayed.list_overlaps()[: self._steps.stop].reshape(-1, len(self._steps)).max(axis=0))

    def list_ends(self) -> Column:
        return self._replayed.list_ends()[self._steps] - self._origin

    @cached_property
    def timelines(self) -> list[StepTimeline]:
        timelines = list(
            map(StepTimeline.scale, self._replayed.timelines[self._steps.start :], self._factors.tolist(), strict=False)
        )
        wait = max(0.0, self.seconds - sum(timeline.end - timeline.start for timeline in timelines))
        return [*timelines[:-1], replace(timelines[-1], end=timelines[-1].end + wait)]

    def release(self) -> None:
        self._replayed.release()
