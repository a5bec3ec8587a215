"""The bottlenecks of a report's methods."""

from __future__ import annotations

from contextlib import suppress

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.reports.compare.comparison import Comparison, StepLimit
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.simulation.event_step_times import EventStepTimes
from simdist._src.reports.simulation.run_simulator import MAX_ESTIMATED_WAVES
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import open_recording
from simdist._src.runs.retime.inputs import read_recording, read_shown_config, reject_time_overflow
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.storage.labels import join_labels, rate_label
from simdist._src.runs.storage.run_reader import Run

#: Of an event-driven run with more waves over all workers, only the first cycles are searched.
_MAX_WHOLE_WAVES = 2_000
#: By limit, what caps a connection's bytes in flight, and the setting that lifts it.
_CONNECTION_LIMITS = {
    "window": ("the TCP window", "network.window=1GB"),
    "buffer": ("NCCL's buffer", "'network.collectives=nccl(buffer=64MiB)'"),
}


def find_bottlenecks(comparison: Comparison) -> tuple[dict[str, dict[str, StepLimit]], list[str]]:
    """Return what limits the step of each method's first seed at the lowest and the highest bandwidth, and notes."""
    common = comparison.timings.common
    changes = {rate_label(rate): {"network.bandwidth": rate} for rate in (*common[:1], *common[-1:])}
    changes = changes or {OWN_NETWORK: {}}
    found: dict[str, dict[str, StepLimit]] = {}
    for label, run in comparison.first_runs.items():
        # The report says why a run cannot be simulated, next to its utilization.
        with suppress(InputError), reject_time_overflow(run.path):
            settings = read_shown_config(run)
            finder = _build_finder(run, settings)
            found[label] = {name: finder.find(override(settings, change)) for name, change in changes.items()}
    highest = [*changes][-1]
    notes = []
    for limit, (cause, setting) in _CONNECTION_LIMITS.items():
        if limited := [label for label, by_network in found.items() if by_network[highest].limit == limit]:
            notes.append(
                f"At the highest bandwidth, {cause} limits {join_labels(limited)}. For tuned connections, add "
                f"--retime {setting}."
            )
    return found, notes


def _build_finder(run: Run, settings: Conditions) -> BottleneckFinder:
    recording = open_recording(read_recording(run.path, settings))
    log = recording.stored
    if not isinstance(log, EventLog) or sum(map(len, log.wave_indices)) <= _MAX_WHOLE_WAVES:
        return BottleneckFinder(recording, run.summary)
    exact = run.imported or settings.network.network(settings.workers).varies
    times = EventStepTimes(log, recording.count_steps(), exact, settings.mesh.stages, run.launched)
    if times.count_simulated_waves(settings) > MAX_ESTIMATED_WAVES:
        raise InputError(f"{run.label} is too large for a search")
    return BottleneckFinder(recording, run.summary, times.simulated_steps)
