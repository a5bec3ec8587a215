"""Run an asynchronous scenario without a run directory and collect its events."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from simdist._src.clock.communication.descriptors import WaveOps
from simdist._src.clock.communication.event_log import EventLog, StepMetrics
from simdist._src.clock.timing.event.types import Event
from simdist._src.engines.event.loop import EventLoop
from simdist._src.runs.builders import build_event_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_timeline


@dataclass
class Trained:
    """What became of a run; ``seconds`` is when it ended."""

    params: dict[str, Tensor] = field(default_factory=dict)
    reports: list[dict[str, Any]] = field(default_factory=list)
    notes: list[dict[str, Any]] = field(default_factory=list)
    seconds: float = 0.0

    def on_requests(self, worker: int, step: int, ops: WaveOps) -> None: ...

    def on_completed(self, event: Event, step: int) -> None: ...

    def on_report(self, worker: int, report: StepMetrics) -> None:
        if report[1]:
            self.reports.append(report[1])

    def on_diagnostic(self, worker: int, step: int, row: dict[str, Any]) -> None:
        self.notes.append(row)


def trained(chosen: Scenario) -> Trained:
    """Run all workers in the order of simulated time."""
    found, timeline = Trained(), build_timeline(chosen)
    with build_event_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        loop = EventLoop(engine, timeline, found, EventLog(chosen.workers))
        loop.run()
        assert loop.payload_refs == {}
        found.params, found.seconds = engine.parameters() or {}, timeline.now
    return found
