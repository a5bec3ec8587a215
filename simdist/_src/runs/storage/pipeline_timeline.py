"""A representative window of a pipeline's timeline, read from ``trace.json``. Times are simulated seconds."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.schemas import damaged_file_error
from simdist._src.runs.storage.trace_reader import TraceEvent, read_trace

#: ``other`` is any other computation, such as the optimizer or a codec. A ``message`` goes to another stage, and a
#: ``collective`` is any other communication.
SpanKind: TypeAlias = Literal["forward", "backward", "other", "message", "collective"]
COMPUTATIONS: tuple[SpanKind, ...] = ("forward", "backward", "other")


class StageSpan(NamedTuple):
    """An interval in which a stage computes or communicates.

    Attributes:
        start, end: for a message, its departure and its arrival.
        step: the step that the stage was in.
        micro_batch: for a part of a forward or backward pass, its micro-batch, counted from 1 across steps.
        target, purpose: for a message, the stage that receives it and its purpose in the ledger.
    """

    stage: int
    kind: SpanKind
    start: float
    end: float
    step: int
    micro_batch: int = 0
    target: int = 0
    purpose: str = ""


@dataclass(frozen=True)
class PipelineTimeline:
    """What each stage of one replica and shard does from ``start`` to ``end``.

    Attributes:
        micro_batches: the number of micro-batches per step.
        steps: the steps in the window, as counted by the first stage that trains.
        flushes: whether all micro-batches finish their backward pass before each update.
        steady: False if the run is too short for a window without the filling or draining of an unflushed pipeline.
        spans: those that overlap the window, ordered by start. They may extend beyond it.
    """

    stages: int
    micro_batches: int
    steps: range
    flushes: bool
    steady: bool
    start: float
    end: float
    spans: Sequence[StageSpan]

    @property
    def idle_shares(self) -> list[float]:
        """The share of the window in which each stage computes nothing."""
        busy, reached = [0.0] * self.stages, [self.start] * self.stages
        for span in self.spans:
            if span.kind in COMPUTATIONS and (end := min(span.end, self.end)) > reached[span.stage]:
                busy[span.stage] += end - max(span.start, reached[span.stage])
                reached[span.stage] = end
        return [max(0.0, 1 - seconds / (self.end - self.start)) for seconds in busy]

    @property
    def idle_share(self) -> float:
        """The mean of :attr:`idle_shares`."""
        return math.fsum(self.idle_shares) / self.stages

    @property
    def ideal_idle_share(self) -> float:
        """The idle share with equal stages and free communication: the bubble of a flush, or zero without one."""
        return (self.stages - 1) / (self.micro_batches + self.stages - 1) if self.flushes else 0.0

    def crop(self, start: float, end: float) -> PipelineTimeline:
        """Return the timeline of another window within this one."""
        spans = [span for span in self.spans if span.end > start and span.start < end]
        return replace(self, start=start, end=end, spans=spans)


def read_pipeline_timeline(path: Path, planned_steps: int) -> PipelineTimeline:
    """Read one step of a flushed pipeline from ``trace.json``, or some steps of an unflushed one in its steady state.

    Args:
        planned_steps: the scenario's ``steps``, toward whose end an unflushed pipeline drains.

    Raises:
        InputError: if the file is missing or damaged, or holds no complete step of a pipeline.
    """
    trace = read_trace(path)
    if (pipeline := trace.otherData.pipeline) is None:
        raise InputError(f"{path} holds no pipeline stages")
    try:
        spans = sorted(_list_spans(trace.traceEvents, pipeline.workers), key=lambda span: span.start)
    except (KeyError, TypeError, ValueError) as error:
        raise damaged_file_error(path, "it is not a simdist trace") from error
    if not any(span.kind == "backward" and span.step <= pipeline.steps for span in spans):
        raise InputError(f"{path} holds no complete step with a backward pass")
    return _choose_window(spans, len(pipeline.workers), pipeline.steps, planned_steps)


def _list_spans(events: Iterable[TraceEvent], workers: Sequence[int]) -> Iterable[StageSpan]:
    stages = {worker: stage for stage, worker in enumerate(workers)}
    for event in events:
        if event.get("ph") != "X" or event["pid"] not in stages:
            continue
        args, stage = event["args"], stages[event["pid"]]
        when = event["ts"] * 1e-6, (event["ts"] + event["dur"]) * 1e-6, int(args["step"])
        if "micro_batch" in args:
            forward = event["name"].startswith("forward")
            yield StageSpan(stage, "forward" if forward else "backward", *when, int(args["micro_batch"]))
        elif "flops" in args:
            yield StageSpan(stage, "other", *when)
        elif args.get("to") in stages:
            yield StageSpan(stage, "message", *when, target=stages[args["to"]], purpose=str(args["purpose"]))
        elif "payload_bytes" in args:
            yield StageSpan(stage, "collective", *when)


def _choose_window(spans: Sequence[StageSpan], stages: int, traced: int, planned: int) -> PipelineTimeline:
    # The first stage with a backward pass begins and ends each micro-batch, so its updates delimit the steps.
    first = min(span.stage for span in spans if span.kind == "backward")
    own = [span for span in spans if span.stage == first and span.kind in COMPUTATIONS and span.step <= traced]
    ends = {span.step: span.end for span in own}
    newest = {(span.kind, span.step): span.micro_batch for span in own}
    flushes = all(newest.get(("forward", step), 0) <= newest.get(("backward", step), 0) for step in ends)

    def count_micro_batches(step: int) -> int:
        return max(1, len({span.micro_batch for span in own if span.kind == "backward" and span.step == step}))

    later = sorted(ends)[1:]  # the first step may set up state, or fill the pipeline
    steady = True
    if flushes:
        # With periodic synchronization, the step with the most spans is one that synchronizes.
        sizes = Counter(span.step for span in spans)
        chosen = [max(later or ends, key=lambda step: (sizes[step], step))]
    else:
        count = count_micro_batches(max(ends))
        # The pipeline drains once its first stage has started the run's last micro-batch.
        full = [step for step in later if step * count + stages - 1 <= planned * count]
        chosen, steady = full[-max(2, math.ceil(stages / count)) :] or sorted(ends), bool(full)
    steps = range(chosen[0], chosen[-1] + 1)
    start, end = ends.get(steps[0] - 1, spans[0].start), ends[steps[-1]]
    whole = PipelineTimeline(stages, count_micro_batches(steps[-1]), steps, flushes, steady, start, end, spans)
    return whole.crop(start, end)
