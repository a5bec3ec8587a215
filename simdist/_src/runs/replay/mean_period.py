"""The mean period of a cycle that repeats without end, which is what a plan without ``steps`` reports.

Under constant conditions, that is its steady state. With stragglers or varying links, it is the mean of *draws*: short
replays from independent points of the variation. Consecutive periods would not do, since a rate can last for thousands
of steps, and a rare straggler may occur in none. All cycles take their draws from the same sequence.

- Links are drawn uniformly in time. A slow phase holds fewer steps, so a draw counts in proportion to its pace.
- Stragglers are drawn in proportion to their severity, whose mean is known, and their delay is scaled to that mean.
- Rates that change hundreds of times in a period are sampled, so that no single step exceeds the budget.
- ``overlap.buckets: auto`` is resolved for the whole variation, and every draw takes that number.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from statistics import fmean
from typing import NamedTuple

import numpy as np

from simdist._src.clock.network.bandwidth_variation import GOLDEN_STRIDE
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.compute.stragglers import Stragglers
from simdist._src.clock.timing.overlap.bucket_choice import delegate_choice
from simdist._src.runs.replay.recording import RecordedSteps, Replay, ReplayOptions, Sample
from simdist._src.runs.replay.steady_state import (
    SETTLING_PERIODS,
    TOLERANCE,
    SteadyReplay,
    SteadyState,
    average_periods,
    find_steady_state,
    list_states,
    set_pace,
)
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.timing_builders import build_step_simulator, replace_conditions

#: A sample grows until its relative uncertainty is this small, or the budget ends.
_SAMPLE_TOLERANCE = 0.01
#: Fewer draws may agree by chance.
_MIN_DRAWS = 8
#: So many draws give a first uncertainty, for which each may take the whole budget.
_FIRST_DRAWS = 3
#: The work of setting up a replay, and of looking up the rates of the links.
_WORK_PER_REPLAY = 200
_WORK_PER_CHANGE = 4
#: The intervals into which a draw divides a period's communication. It follows two changes of rates in each.
_RATE_INTERVALS = 250
#: The multiples of this irrational number fill the unit interval independently of those of ``GOLDEN_STRIDE``.
_STRAGGLER_STRIDE = math.sqrt(2) - 1


def time_cycle(recording: RecordedSteps, conditions: HasTimingConfig, options: ReplayOptions) -> Replay:
    """Return the times of the mean period of a recording from :meth:`RecordedSteps.select_cycle`."""
    if options.trace is not None:
        recording.repeat_cycle(conditions, options)(1)
    options = replace(options, trace=None, last_step=None)
    network = conditions.network.network(conditions.workers)
    if conditions.compute.stragglers is not None or network.varies:
        return _Sampler(recording, conditions, network, options).estimate_mean()
    state = _settle(recording, conditions, options)
    steps = recording.count_steps()
    if len(state.replayed.columns["simulated_seconds"]) == steps:
        return state.replayed
    return SteadyReplay(state, average_periods(state, steps))


def time_coarsely(recording: RecordedSteps, conditions: HasTimingConfig, options: ReplayOptions) -> Replay:
    """Return the times of steps that do not repeat, with a sample of the link rates if these change very often."""
    network = conditions.network.network(conditions.workers)
    if not network.varies:
        return recording.simulate(conditions, options)
    vary = _keep_buckets(conditions, options)
    options = replace(options, simulator=None)
    calm = recording.simulate(vary(network.nominal, None), options)
    calm.release()
    communication = sum(calm.columns["exposed_comm_seconds"]) + sum(calm.columns["hidden_comm_seconds"])
    coarse = _coarsen(network, communication, calm.seconds)
    return recording.simulate(vary(coarse, conditions.compute.stragglers), options)


def _keep_buckets(
    conditions: HasTimingConfig, options: ReplayOptions
) -> Callable[[Network, Stragglers | None], HasTimingConfig]:
    """Return a function that replaces the network and the stragglers, but keeps the automatic numbers of buckets."""
    build = cache(partial(build_step_simulator, conditions, shared=options.shared, shortcuts=True))
    overlap = delegate_choice(conditions.overlap, lambda step: build().choose_buckets(step))
    return partial(replace_conditions, conditions, overlap=overlap)


def _coarsen(network: Network, communication: float, duration: float) -> Network:
    """Return a network whose rates change a bounded number of times in steps with these nominal seconds."""
    return network.coarsen(communication / _RATE_INTERVALS) if communication > TOLERANCE * duration else network


def _settle(recording: RecordedSteps, conditions: HasTimingConfig, options: ReplayOptions) -> SteadyState:
    """Return the steady state under constant conditions, doubling the periods while all attempts fit the budget."""
    steps = recording.count_steps()
    least = recording.count_least_periods(conditions.mesh.shape)
    most = int(options.budget / (2 * steps * recording.estimate_work(conditions.workers)))
    lengths = (least << power for power in range((max(SETTLING_PERIODS, 4 * least, most) // least).bit_length()))
    attempts = (range(length // 2, length) for length in lengths)
    return find_steady_state(recording.repeat_cycle(conditions, options), steps, attempts)


class _Draw(NamedTuple):
    """One short replay, or the combination of one with stragglers and one without.

    Attributes:
        times, delay: the result of :func:`average_periods` without stragglers, and what those of mean severity add.
        paced: the seconds per period within a fixed time, and within its first half: [2].
        has_change: whether a link rate changes within that time.
        lead: by how many seconds per period the gap between the first and the last worker grows.
    """

    state: SteadyState
    times: Column
    delay: Column
    paced: Column
    has_change: bool
    lead: float
    work: float


class _Sampler:
    """The estimate of a cycle's mean period with stragglers or varying links."""

    def __init__(
        self, recording: RecordedSteps, conditions: HasTimingConfig, network: Network, options: ReplayOptions
    ) -> None:
        self._recording = recording
        self._vary = _keep_buckets(conditions, options)
        self._network = network
        # The size of the sample follows from its work, so a plan and its retiming must take the same shortcuts.
        self._options = replace(options, simulator=None, shortcuts=True)
        self._steps = recording.count_steps()
        self._varies = network.shift(0.0).varies
        survey = conditions.compute.stragglers and conditions.compute.stragglers.survey(conditions.workers)
        self._survey = survey if survey and survey.severities.any() else None
        self._state = _settle(recording, self._vary(network.nominal, None), self._options)
        self._steady = average_periods(self._state, self._steps)

    def estimate_mean(self) -> Replay:
        if not (self._survey or self._varies):
            return SteadyReplay(self._state, self._steady)
        given = self._options.sample
        budget = self._options.budget
        periods = 1
        if given:
            periods = given.periods
        elif self._recording.lets_workers_drift:  # they can take hundreds of periods to find their pace
            work = 2 * _MIN_DRAWS * self._steps * self._recording.estimate_work(self._network.workers)
            periods = max(1, int(budget / work))
        draws: list[_Draw] = []
        spent = 0.0
        while True:
            if not draws:
                nominal = self._simulate(self._network.nominal, None, periods)
            draws.append(self._draw(len(draws), periods, nominal))
            spent += draws[-1].work
            work = fmean(draw.work for draw in draws)
            times, noise, bias = self._combine(draws, periods)
            is_precise = len(draws) >= _MIN_DRAWS and noise + bias <= _SAMPLE_TOLERANCE * times[0].sum()
            is_spent = spent + work > budget * (_FIRST_DRAWS if len(draws) < _FIRST_DRAWS else 1)
            if len(draws) == given.draws if given else is_precise or is_spent:
                break
            # More draws do not reduce the effect of their ends.
            if not given and len(draws) >= _MIN_DRAWS and bias > noise / 2 and spent + 64 * work <= budget:
                periods *= 4
                draws.clear()
        shown = min(draws, key=lambda draw: abs(draw.times[0].sum() - times[0].sum())).state
        error = noise + bias + self._state.error * (not self._state.is_settled)
        replayed = SteadyReplay(shown._replace(error=error), times, stretches=True)
        replayed.network = self._network
        replayed.sample = Sample(len(draws), periods)
        replayed.work = work * len(draws)
        return replayed

    def _combine(self, draws: list[_Draw], periods: int) -> tuple[Column, float, float]:
        """Return the mean times, and in seconds their 95% sampling error and the error from the ends of the draws."""
        delays = np.array([draw.delay[0].sum() for draw in draws])
        paced, halves = np.maximum(np.transpose([draw.paced for draw in draws]) + delays.mean(), np.finfo(float).tiny)
        weights = 1 / paced / (1 / paced).sum()
        times = np.maximum(0.0, sum(w * (draw.times + draw.delay) for w, draw in zip(weights, draws, strict=True)))
        seconds = times[0].sum()
        noise = abs(seconds - self._state.seconds)
        if (count := len(draws)) > 1:
            from scipy.special import stdtrit  # imported lazily: takes about 0.2 s

            residuals = weights * (paced + delays - delays.mean() - seconds)
            # The half-width of the 95 % interval of the mean.
            noise = stdtrit(count - 1, 0.975) * math.sqrt((residuals * residuals).sum() * count / (count - 1))
        if self._survey:
            noise += self._survey.error * abs(delays.mean())
        if self._varies and self._network.variation and (span := self._network.variation.span):
            # A phase of a trace that lies between two draws changes the pace by at most its share of the time.
            noise = max(noise, seconds * (1 / count - periods * self._state.seconds / span))
        # A short draw overrates the pace across a change of rates. Halving it shows by how much, and for one period
        # equal weights bound that.
        changing = np.array([draw.has_change for draw in draws])
        if periods == 1:
            halves = np.where(changing, paced[changing].sum() / max(1, changing.sum()), paced)
        bias = abs(count / (1 / halves).sum() - count / (1 / paced).sum())
        return times, float(noise), bias + abs(fmean(draw.lead for draw in draws))

    def _draw(self, number: int, periods: int, nominal: _Draw) -> _Draw:
        """Return a draw, without the effects of an idle start, which ``nominal`` has too."""
        network = self._network.shift((0.5 + number * GOLDEN_STRIDE) % 1)
        duration, compute, hidden = self._steady.sum(axis=1).tolist()
        network = _coarsen(network, duration - compute + hidden, duration)
        calm = self._simulate(network, None, periods) if self._varies else nominal._replace(work=0.0)
        paced = self._state.seconds * calm.paced / nominal.paced
        draw = calm._replace(times=set_pace(self._steady + calm.times - nominal.times, paced[0]), paced=paced, lead=0.0)
        if not self._survey:
            return draw
        fraction = (0.5 + number * _STRAGGLER_STRIDE) % 1
        stragglers, weight = self._survey.draw(fraction, self._steps, self._select_counted(periods))
        slow = self._simulate(network, stragglers, periods)
        delay = weight * (slow.times - calm.times)
        return draw._replace(delay=delay, lead=weight * (slow.lead - calm.lead), work=calm.work + slow.work)

    def _select_counted(self, periods: int) -> range:
        """Return the periods of a draw that count. In those before them, queues fill and workers drift apart."""
        first = min(self._state.periods.start, SETTLING_PERIODS) + periods // 2
        return range(first, first + periods)

    def _simulate(self, network: Network, stragglers: Stragglers | None, periods: int) -> _Draw:
        counted = self._select_counted(periods)
        conditions = self._vary(network, stragglers)
        changes = network.sharing.changes
        replayed = self._recording.repeat_cycle(conditions, self._options)(counted.stop)
        replayed.release()
        work = _WORK_PER_REPLAY + replayed.work + _WORK_PER_CHANGE * (network.sharing.changes - changes)
        states = list_states(replayed, self._steps, counted.stop)
        ends = states.max(axis=1)
        state = SteadyState(replayed, counted, float(ends[-1] - ends[counted.start]) / periods, 0.0, False)
        times = average_periods(state, self._steps)
        # A fixed number of periods would run on to the end of a slow phase, and thus distort its share.
        marks = self._state.seconds * (counted.start + np.array([0, periods, periods / 2]))
        progress = np.interp(marks, ends, range(len(ends)))
        progress += np.maximum(0.0, marks - ends[-1]) / ends[-1] * counted.stop
        leads = np.ptp(states[[counted.start, -1], : network.workers], axis=1)
        paced = (marks[1:] - marks[0]) / (progress[1:] - progress[0])
        has_change = network.sharing.next_change(0.0) < marks[1]
        return _Draw(state, times, 0 * times, paced, has_change, float(leads[1] - leads[0]) / periods, work)
