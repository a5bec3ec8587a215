"""The times of a cycle of steps that repeats without end, which is what a plan without ``steps`` reports.

One period on an idle network would not do: a transfer that outlasts it delays the next, and a worker that ends early
starts the next one early. The period is therefore repeated until all workers and transfers advance by the same time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

import numpy as np

from simdist.communication.ledger import Ledger
from simdist.results.io.schemas import Column
from simdist.results.io.step_columns import STEP_TIME_COLUMNS
from simdist.runs.replay.recording import ClockReplay, Replay, StepTimeline

#: Relative difference up to which workers and transfers advance by the same time.
_TOLERANCE = 2e-4
#: The periods after which a backlog that grows evenly is taken to go on growing, and those of a random sample.
_SETTLING_PERIODS = 8
#: Times that never repeat are estimated from at least so many periods and steps.
_SAMPLE_PERIODS = 16
_SAMPLE_STEPS = 128
#: The sample then grows until its relative uncertainty is this small, or it has so many steps of single workers.
_SAMPLE_ERROR = 0.02
_MAX_WORKER_STEPS = 16_384
#: The first and last periods that are tried for the part of a sample that stands for it.
_MAX_WINDOW_ENDS = 64


def find_steady_state(
    simulate: Callable[[int], ClockReplay], steps: int, least: int = 1, has_stragglers: bool = False
) -> Replay:
    """Return the times of one period of a cycle in its steady state.

    Args:
        simulate: returns a replay of at least so many periods, from an idle network.
        steps: the length of a period.
        least: the fewest periods to simulate.
    """
    periods = least
    while True:
        replayed = simulate(periods)
        states = _list_states(replayed, steps, periods)
        if has_stragglers or replayed.network.varies:
            # No period equals another. The first stands for all, unless it leaves work to the next.
            if states[1].max() <= replayed.columns["simulated_seconds"][steps - 1]:
                return _select_periods(replayed, steps, range(1), states)
            if periods >= _SETTLING_PERIODS:
                return _select_typical_periods(replayed, steps, states)
        elif window := _find_window(states[periods // 2 :], may_drift=periods >= _SETTLING_PERIODS):
            return _select_periods(replayed, steps, range(periods - window, periods), states)
        elif periods >= max(_SAMPLE_PERIODS, 4 * least) and periods * steps >= _SAMPLE_STEPS:
            sample = _select_typical_periods(replayed, steps, states)
            is_precise = sample.error_seconds <= _SAMPLE_ERROR * sample.seconds
            if is_precise or periods * steps * replayed.network.workers >= _MAX_WORKER_STEPS:
                return sample
        periods *= 2


def _list_states(replayed: ClockReplay, steps: int, periods: int) -> Column:
    """Return when the workers and each step's transfers end each period, after zeros: [periods + 1, workers + steps].

    Transfers that end before any worker does cannot affect the next period, and get that worker's time.
    """
    ends = replayed.list_ends()[: periods * steps].reshape(periods, steps, -1)
    workers = ends[:, -1, :-1]
    transfers = np.maximum(np.maximum.accumulate(ends[:, :, -1]), workers.min(axis=1, keepdims=True))
    return np.pad(np.hstack([workers, transfers]), ((1, 0), (0, 0)))


def _find_window(states: Column, may_drift: bool) -> int | None:
    """Return the fewest periods over which everything advances equally, or with ``may_drift`` at its own fixed pace."""
    # A longer window must occur twice, because any that holds one burst of messages advances everything equally.
    for window in range(1, max(2, (len(states) + 1) // 2)):
        advances = states[window:] - states[:-window]
        is_repeated = may_drift and len(advances) > 2 * window
        if np.ptp(advances, axis=0 if is_repeated else None).max() <= _TOLERANCE * advances.max():
            return window
    return None


def _select_periods(replayed: ClockReplay, steps: int, periods: range, states: Column) -> Replay:
    if len(replayed.columns["simulated_seconds"]) == steps:
        return replayed
    return SteadyReplay(replayed, steps, periods, (states[periods.stop] - states[periods.start]) / len(periods))


def _select_typical_periods(replayed: ClockReplay, steps: int, states: Column) -> Replay:
    """Return the later periods whose pace is closest to the trend, so that they hold their share of any bursts."""
    numbers = np.arange(len(states) // 4, len(states))
    centered = (numbers - numbers.mean())[:, None]
    slopes = (centered * states[numbers]).sum(axis=0) / (centered * centered).sum()

    def measure_deviation(periods: range) -> float:
        return float(abs((states[periods.stop] - states[periods.start]).max() / len(periods) - slopes.max()))

    third = len(numbers) // 3
    ends = min(third, _MAX_WINDOW_ENDS)
    windows = (range(start, stop) for start in numbers[:ends] for stop in numbers[-ends:])
    typical = _select_periods(replayed, steps, min(windows, key=measure_deviation), states)
    typical.error_seconds += float(np.ptp(states[numbers] - centered * slopes, axis=0).max()) / third
    typical.is_settled = False
    return typical


class SteadyReplay(Replay):
    """The mean of some ``periods`` of a longer replay, given the seconds by which each part of it ``advances`` in one.

    Single operations have their times of the shortest of these periods.
    """

    def __init__(self, replayed: ClockReplay, steps: int, periods: range, advances: Column) -> None:
        def select(column: Column | list[float]) -> Column:
            return np.reshape(column[periods.start * steps : periods.stop * steps], (-1, steps))

        self.network = replayed.network
        self.buckets = replayed.buckets
        self._replayed = replayed
        ends = [0.0, *replayed.columns["simulated_seconds"]]
        durations = select(np.diff(ends))
        first = steps * periods[int(durations.sum(axis=1).argmin())]
        self._steps = range(first, first + steps)
        self._origin = ends[first]
        means = {name: select(replayed.columns[name]).mean(axis=0) for name in STEP_TIME_COLUMNS}
        self.error_seconds = float(np.ptp(advances))
        # The slowest part sets the pace. If that is a queue of transfers, the workers will come to wait for it.
        wait = max(0.0, float(advances.max()) / steps - float(durations.mean()))
        means["exposed_comm_seconds"] += wait
        means["simulated_seconds"] = np.cumsum(durations.mean(axis=0) + wait)
        self.columns = {name: means[name].tolist() for name in replayed.columns}

    @cached_property
    def ledger(self) -> Ledger:
        return self._replayed.build_ledger(self._steps, self._origin)

    def list_overlaps(self) -> Column:
        return np.asarray(self._replayed.list_overlaps()[: self._steps.stop].reshape(-1, len(self._steps)).max(axis=0))

    def list_ends(self) -> Column:
        return self._replayed.list_ends()[self._steps] - self._origin

    @cached_property
    def timelines(self) -> list[StepTimeline]:
        timelines = self._replayed.timelines[self._steps.start : self._steps.stop]
        wait = max(0.0, self.seconds - sum(one.end - one.start for one in timelines))
        return [*timelines[:-1], replace(timelines[-1], end=timelines[-1].end + wait)]

    def release(self) -> None:
        self._replayed.release()
