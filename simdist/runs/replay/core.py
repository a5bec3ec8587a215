"""The entry point of every replay."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist.communication.descriptors import StepOps
from simdist.communication.event_log import EventLog
from simdist.results.io.operation_log import ProgramFile, Recording
from simdist.runs.replay.events import EventSteps
from simdist.runs.replay.lockstep import LockstepSteps
from simdist.runs.replay.recording import RecordedSteps, Replay, ReplayOptions
from simdist.runs.timing_builders import describe_routing
from simdist.scenario.timing_config import HasTimingConfig
from simdist.timing.shared_results import SharedResults


class RoutingCache:
    """The shared results of consecutive replays, which are kept while only link rates and compute settings change."""

    def __init__(self) -> None:
        self._routing: object = None
        self._shared = SharedResults()

    def get(self, conditions: HasTimingConfig) -> SharedResults:
        """Return the results that hold for ``conditions``."""
        routing = describe_routing(conditions)
        if routing != self._routing:
            self._routing = routing
            self._shared = SharedResults()
        return self._shared


def open_recording(recording: Recording | Sequence[StepOps]) -> RecordedSteps:
    """Return the steps of a stored recording on one mesh, or of a list of lockstep steps."""
    if isinstance(recording, EventLog):
        return EventSteps(recording)
    return LockstepSteps(recording.ops() if isinstance(recording, ProgramFile) else recording)


def replay(recording: RecordedSteps, conditions: HasTimingConfig, **options: Any) -> Replay:
    """Simulate recorded steps under the given network, compute and overlap settings.

    Without shortcuts, the times are bitwise those of a trained run with these settings.

    Args:
        options: the fields of :class:`ReplayOptions`.

    Raises:
        InputError: if the settings do not suit the recording.
        DeadlockError: if the workers of a complete recording wait for each other.
    """
    chosen = ReplayOptions(**options)
    assert chosen.trace is None or not chosen.shortcuts
    return recording.simulate(conditions, chosen)
