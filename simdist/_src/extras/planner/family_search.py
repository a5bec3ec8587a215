"""The search for each family's mildest setting that a link allows. Stronger settings would only cost tokens."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Hashable, Mapping
from functools import cache
from itertools import groupby
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.extras.planner.candidates import Candidate
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache
from simdist._src.extras.planner.families import ADAMW, Family, ModelShape, Setting
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.site_selection import Planner
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import Schedule

#: A setting is near its family's best if it takes at most this many times as long.
NEAR_BEST = 1.1
#: The steps of longer intervals are copied from a dry run of this one, which has every kind of step.
_RECORDED_INTERVAL = 8


class FamilySearch:
    """The plans of any settings on one model and cluster.

    Args:
        base: AdamW with gradients averaged in every step, on that model and cluster.
        precision: the overrides that all rows share, which ``base`` has already.
    """

    def __init__(
        self, base: Scenario, precision: Mapping[str, Any], planner: Planner, simulators: SimulatorCache
    ) -> None:
        self._scenario = base
        self._precision = precision
        self._planner = planner
        self._simulators = simulators
        self.shape = ModelShape.measure(base, simulators.get_task(base))
        #: Returns a setting's estimate in its best layout, and that layout. It raises InputError if there is none.
        self.plan = cache(self._plan)
        #: Returns a setting's days per token, which are infinite if it cannot be planned or does not fit in memory.
        self.estimate_days = cache(self._estimate_days)

    def build_candidate(self, setting: Setting) -> Candidate:
        """Return the row of a setting."""
        overrides = {**setting.build_overrides(self.shape), **self._precision}
        return Candidate(setting.family.label, overrides, setting, exact=setting.family is ADAMW)

    def list_settings(self, family: Family) -> list[Setting]:
        """Return a family's settings that apply to the mesh, the mildest first."""
        if self._scenario.mesh.replicas > 1:
            return list(family.settings)
        return [Setting(family, knobs) for knobs in family.within_replica]

    def fit(self, family: Family, utilization: float | None = None) -> Setting:
        """Return the mildest setting that is near the family's best, or that reaches ``utilization`` if any does."""
        settings = self.list_settings(family)
        chosen = settings[0]
        if len(settings) == 1 or self.estimate_days(settings[-1]) == math.inf == self.estimate_days(chosen):
            return chosen
        best = limit = math.inf
        # Encoding takes time, so milder settings can be faster. A shorter interval never is, which allows bisection.
        for _, group in groupby(reversed(settings), key=lambda setting: setting.knobs._replace(every=1)):
            intervals = list(group)
            days = self.estimate_days(intervals[0])
            if days == math.inf:
                continue
            recorded, _ = self.plan(_shorten_interval(intervals[0]))
            if days < best:
                best = days
                target = recorded.utilisation * recorded.count_days(1) / utilization if utilization else 0.0
                limit = target if best <= target else NEAR_BEST * best
            count = bisect(intervals, limit, key=self.estimate_days)
            chosen = intervals[count - 1] if count else chosen
            # The remaining settings send more, so they can save at most the time of encoding.
            if recorded.count_days(1) * (1 - recorded.compressing / recorded.step_seconds) > limit:
                break
        return chosen

    def _plan(self, setting: Setting) -> tuple[RunEstimate, MemoryFit]:
        return self._planner(vary_scenario(self._scenario, setting.build_overrides(self.shape)))

    def _estimate_days(self, setting: Setting) -> float:
        shortened = _shorten_interval(setting)
        try:
            recorded, fit = self.plan(shortened)
            if fit.plan is None:
                return math.inf
            if shortened == setting:
                return recorded.count_days(1)
            schedule = vary_scenario(self._scenario, setting.build_overrides(self.shape)).schedule
            if (steps := _arrange_steps(recorded, schedule)) is None:
                return self.plan(setting)[0].count_days(1)
        except InputError:
            return math.inf
        replayed = self._simulators.replay(recorded.recorded_steps.select_cycle(steps), recorded.scenario)
        return recorded.count_days(1) * replayed.step_seconds / recorded.step_seconds


def _shorten_interval(setting: Setting) -> Setting:
    return Setting(setting.family, setting.knobs._replace(every=min(setting.knobs.every, _RECORDED_INTERVAL)))


def _arrange_steps(recorded: RunEstimate, schedule: Schedule) -> list[int] | None:
    """Return the recorded steps, from 1, that make up a round of ``schedule``; None if that needs its own dry run."""
    if not recorded.scenario.lockstep:
        return None
    keys = recorded.recorded_steps.identify_steps()
    steps: dict[Hashable, int] = {}
    # Kinds are read a round later, because the first round lacks the transfers of an earlier one.
    for step, key in enumerate(keys, 1):
        if keys[steps.setdefault(recorded.scenario.schedule.kind(len(keys) + step), step) - 1] != key:
            return None
    kinds = [schedule.kind(schedule.cycle + step) for step in range(1, schedule.cycle + 1)]
    return [steps[kind] for kind in kinds] if steps.keys() >= set(kinds) else None
