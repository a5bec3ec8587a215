"""Mean step times of a recorded run whose workers issued different operations, for searches over many networks.

Such a run has no identical steps whose simulation could be reused. If it is long and its steps repeat, the steady state
of its first cycles therefore stands for the rest.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import cast

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.useful_work import useful_seconds
from simdist._src.clock.timing.periods import find_period
from simdist._src.runs.replay.core import RoutingCache
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.replay.recording import ClockReplay, ReplayOptions
from simdist._src.runs.replay.steady_state import SETTLING_PERIODS, find_steady_state
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.schemas import Column

#: Size of the simulated part of a long run, in worker steps plus communication requests. A bandwidth search simulates
#: it up to 80 times.
SIMULATED_REQUESTS = 1000
#: Finding the symmetric workers on a network takes about as long as simulating this many waves of each.
_WAVES_PER_SYMMETRY_SEARCH = 50


class EventStepTimes:
    """The mean step time and useful compute time of a recorded event-driven run.

    Args:
        steps: the number of steps that the run completed.
        exact: whether to simulate all steps, however many there are.
        stages: the number of pipeline stages.
        launched: whether the run is a launched script's, whose first and last steps include its setup and teardown.

    Attributes:
        recording: the run's steps.
        simulated_steps: the number of steps, from the first, that are simulated at most.
    """

    def __init__(self, log: EventLog, steps: int, exact: bool = False, stages: int = 1, launched: bool = False) -> None:
        self.recording = EventSteps(log)
        self._cache = RoutingCache()
        self._is_cut_off = len(log.ended) < len(log.wave_indices)
        self._steps = steps
        self._waves = self.recording.waves
        #: The wave indices of each step and worker.
        self._issued: list[list[tuple[int, ...]]] = [[()] * len(log.wave_indices) for _ in range(steps)]
        for worker in range(len(log.wave_indices)):
            for step, waves in log.iter_steps(worker):
                if 1 <= step <= steps:
                    self._issued[step - 1][worker] = tuple(wave for wave in waves if self._waves[wave])
        self._after = 0
        self._period = 1
        self._attempts: list[range] = []
        #: Whether the last steps differ from those that stand for them, as when a pipeline drains.
        self._drains = False
        if not (exact or self.recording.is_cycle):
            self._plan_search(1, steps, SIMULATED_REQUESTS)  # the first step may set up state
            margin = stages  # the steps at both ends that may differ, as when a pipeline fills and drains
            while (stages > 1 or launched) and not self._attempts and 4 * margin <= steps:
                self._plan_search(margin, steps - margin, 0)
                self._drains = True
                margin *= 2
        self.simulated_steps = self._after + self._period * self._attempts[-1].stop if self._attempts else steps

    def _plan_search(self, first: int, last: int, budget: int) -> None:
        """Choose the cycles to compare, within a ``budget`` of requests, if the steps between these two repeat."""
        later = self._issued[first:last]
        if not (period := self._find_step_period(later)):
            return
        requests = [sum(isinstance(op, CollectiveOp | SendOp | ReceiveOp) for op in wave) for wave in self._waves]
        size = sum(1 + sum(requests[wave] for wave in waves) for step in later[:period] for waves in step)
        # Bursts of micro-batches, or of delayed exchanges, recur within the steps that it takes to fill a pipeline.
        least = math.ceil(first / period)
        most = max(least, budget // size)
        self._after = first + (self._steps - first) % period  # leaves whole cycles
        self._period = period
        if self._after + most * period < self._steps:
            lengths = [most // 4, most] if most // 4 >= least + SETTLING_PERIODS else [most]
            self._attempts = [range(min(length // 2, length - least), length) for length in lengths]

    def _find_step_period(self, issued: Sequence[Sequence[tuple[int, ...]]]) -> int:
        """Return the number of steps after which ``issued`` repeats, or 0 if it does not hold two cycles."""
        period = find_period(list(map(tuple, issued)))
        if 2 * period > len(issued):  # The peers may be random while the amounts repeat.
            amounts = list(map(_count_amounts, self._waves))
            totals = [Counter(amounts[wave] for waves in step for wave in waves) for step in issued]
            period = find_period([frozenset(total.items()) for total in totals])
        return period if 2 * period <= len(issued) else 0

    def count_simulated_waves(self, conditions: HasTimingConfig) -> int:
        """Return the number of waves that :meth:`step_seconds` simulates, or whose simulation would cost as much."""
        steps = self._issued[: self.simulated_steps]
        total = sum(len(waves) for step in steps for waves in step)
        search = _WAVES_PER_SYMMETRY_SEARCH * conditions.workers
        if total <= search:
            return total
        options = ReplayOptions(shared=self._cache.get(conditions), last_step=self.simulated_steps)
        simulated = self.recording.build_reduced_clock(conditions, options).members
        return min(total, search + sum(len(step[worker]) for step in steps for worker in simulated))

    def useful_seconds(self, model: ComputeModel) -> float:
        """Return the mean seconds per step and worker in forward and backward passes; see :func:`useful_seconds`."""
        nominal = replace(model, slowness=(1.0,) * model.workers, stragglers=None)
        computes = [any(isinstance(op, ComputeOp) for op in wave) for wave in self._waves]

        @cache
        def useful(waves: tuple[int, ...], worker: int) -> float:
            step = tuple(self._waves[wave] for wave in waves)
            return useful_seconds([step], nominal, workers=[worker])

        by_step = [
            math.fsum(
                useful(tuple(filter(computes.__getitem__, waves)), worker if model.by_worker else 0)
                * slowness
                / model.workers
                for worker, (waves, slowness) in enumerate(zip(issued, model.slowness_at_step(step), strict=True))
            )
            for step, issued in enumerate(self._issued[: None if self._drains else self.simulated_steps], 1)
        ]
        if self._drains:
            return math.fsum(by_step) / max(1, self._steps)
        return math.fsum(self._extend(np.array(by_step), *self._attempts[-1:])) / max(1, self._steps)

    def step_seconds(self, conditions: HasTimingConfig) -> float:
        """Return the mean simulated seconds per step under the given timing settings."""
        return float(self.estimate_ends(conditions)[-1]) / self._steps

    def estimate_ends(self, conditions: HasTimingConfig) -> Column:
        """Return the cumulative seconds of all steps: [steps]."""

        def simulate(steps: int) -> ClockReplay:
            options = {"last_step": steps, "is_cut_off": self._is_cut_off}
            replayed = self._cache.replay(self.recording, conditions, shortcuts=True, **options)
            if len(replayed.columns["simulated_seconds"]) < steps:
                raise InputError(f"program.json is damaged: it has fewer than {self._steps} steps; run it again")
            return cast("ClockReplay", replayed)

        if not self._attempts:
            return np.array(simulate(self._steps).columns["simulated_seconds"])
        after = self._after
        period = self._period
        steady = find_steady_state(lambda stop: simulate(after + stop * period), period, self._attempts, after=after)
        durations = np.diff(steady.replayed.columns["simulated_seconds"], prepend=0.0)
        return np.cumsum(self._extend(durations, steady.periods))

    def _extend(self, values: Column, periods: range | None = None) -> Column:
        """Return a value for each step, given those of the first steps, whose ``periods`` stand for the rest."""
        if periods is None:
            return values
        start, stop = (self._after + self._period * index for index in (periods.start, periods.stop))
        return np.append(values[:start], np.resize(values[start:stop], self._steps - start))


def _count_amounts(wave: WaveOps) -> tuple[float, int]:
    """Return the FLOPs and payload bytes of a wave."""
    flops = sum(op.flops for op in wave if isinstance(op, ComputeOp))
    return flops, sum(op.payload_bytes for op in wave if isinstance(op, CollectiveOp | SendOp))
