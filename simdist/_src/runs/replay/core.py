"""The entry point of every replay.

Plans and bandwidth searches take these shortcuts:

- One block stands for the others in the dry run, if their parameters have the same shapes. A user's compressor runs on
  every block.
- Three micro-batches stand for five or more, if all but the first are equal, and all workers start and end the second
  together. This excludes steps with a non-blocking transfer, ``compute.profile``, batch shares and varying links.
- A part of a step, such as the forward pass, is reused for other steps, methods and link rates, if its tasks, its start
  time and the rates of its own links are equal. This excludes stragglers and varying links.
- One worker stands for those with equivalent programs, speeds and routes. This too excludes stragglers and varying
  links.
- Two periods stand for a pipeline's steady phase, if all events and pending messages repeat. GPipe and gloo rarely
  allow it.
- Points of a curve or search over bandwidths are interpolated if their neighbors lie on one line in 1 / bandwidth.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.replay.lockstep import LockstepSteps
from simdist._src.runs.replay.lower_bound import check_lower_bound
from simdist._src.runs.replay.mean_period import time_coarsely, time_cycle
from simdist._src.runs.replay.recording import RecordedSteps, Replay, ReplayOptions
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.operation_log import ProgramFile, Recording, StepCycle
from simdist._src.runs.timing_builders import describe_routing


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
            self._shared = SharedResults(self._shared.graphs)
        return self._shared

    def replay(self, recording: RecordedSteps, conditions: HasTimingConfig, **options: Any) -> Replay:
        """Return :func:`replay` with the shared results that hold for ``conditions``."""
        return replay(recording, conditions, shared=self.get(conditions), **options)


def open_recording(recording: Recording | Sequence[StepOps]) -> RecordedSteps:
    """Return the steps of a stored recording on one mesh, or of a list of lockstep steps."""
    if isinstance(recording, EventLog):
        return EventSteps(recording)
    if isinstance(recording, ProgramFile):
        return LockstepSteps(StepCycle(recording.ops()) if recording.is_cycle else recording.ops())
    return LockstepSteps(recording)


def replay(recording: RecordedSteps, conditions: HasTimingConfig, **options: Any) -> Replay:
    """Simulate recorded steps under the given network, compute and overlap settings.

    Without shortcuts, the times are bitwise those of a trained run with these settings. A cycle gets the times of
    its mean period.

    Args:
        options: the fields of :class:`ReplayOptions`.

    Raises:
        InputError: if the settings do not suit the recording.
        DeadlockError: if the workers of a complete recording wait for each other.
        LowerBoundError: if a time is below what the links or the devices allow, which is a bug.
    """
    chosen = ReplayOptions(**options)
    assert chosen.trace is None or not chosen.shortcuts
    if recording.is_cycle:
        replayed = time_cycle(recording, conditions, chosen)
    elif chosen.samples_rates:
        replayed = time_coarsely(recording, conditions, chosen)
    else:
        replayed = recording.simulate(conditions, chosen)
    check_lower_bound(recording, replayed, conditions)
    return replayed
