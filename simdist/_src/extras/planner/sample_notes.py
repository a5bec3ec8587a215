"""The notes of a plan whose steps do not all take the same time."""

from __future__ import annotations

from collections.abc import Iterator

from simdist._src.base.settings.units import format_error, format_time
from simdist._src.runs.replay.recording import Replay
from simdist._src.runs.scenario import Scenario


def list_sample_notes(scenario: Scenario, replayed: Replay, is_cycle: bool) -> Iterator[str]:
    """Yield what the planned step is the mean of, with its uncertainty, and what it leaves out."""
    if not is_cycle:
        if scenario.compute.stragglers is not None or replayed.network.varies:
            steps = len(replayed.columns["simulated_seconds"])
            yield f"these are the times of the first {steps:,} steps, with the stragglers and rates that occur in them"
        return
    if not replayed.is_settled:
        error = format_error(replayed.error_seconds / replayed.seconds)
        cause = "with stragglers or varying links," if replayed.sample else "the periods never take equal times, so"
        yield f"{cause} the step is the mean of a sample, uncertain by {error}; set steps for the time of a given run"
    variation = replayed.network.variation
    if (trace := scenario.network.trace) and trace.period is None and variation and variation.shift(0.0):
        span = format_time(variation.span)
        yield f"the step is the mean over the first {span} of network.trace, without its last rates, which follow"
    if outages := scenario.network.outages:
        seconds = format_time(sum(outage.duration for outage in outages))
        yield f"the step and the days leave out network.outages, which last {seconds}; set steps to include them"
