"""The planned steps of a run on one site alone, which can be timed without PyTorch."""

from __future__ import annotations

from typing import NamedTuple

from simdist._src.reports.compare.one_site import OneSiteTimes
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario.timing_config import HasTimingConfig


class OneSitePlan(NamedTuple):
    """A run's steps on one site, and its timing settings there."""

    steps: RepeatedSteps
    settings: HasTimingConfig

    def simulate(self) -> OneSiteTimes:
        """Return the times of all steps."""
        seconds = self.steps.simulate_times(self.settings).columns["simulated_seconds"]
        return OneSiteTimes(self.settings.workers, seconds, self.settings, self.steps.estimate_ends)
