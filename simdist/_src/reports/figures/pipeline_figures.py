"""The pipeline timelines of a report: which runs and networks get one, and their titles and captions."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.timings import key_without_bandwidth
from simdist._src.reports.figures.pipeline import format_share, plot_pipeline_timeline
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.style import wrap_label
from simdist._src.runs.storage.labels import list_labels, rate_label
from simdist._src.runs.storage.pipeline_timeline import PipelineTimeline, read_pipeline_timeline
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.stored_mesh import get_mesh_shape, has_pipeline

#: Maximum number of timelines in a report.
MAX_TIMELINES = 6
_NAME = "pipeline_timeline"


class _Source(NamedTuple):
    """A method's run, and the folder and bandwidth of the run itself or of one of its retimings."""

    label: str
    run: Run
    folder: Path
    bandwidth: float | None


def draw_pipeline_timelines(comparison: Comparison) -> Iterator[ReportFigure]:
    """Draw each pipeline on its own network and, if there is room for all, at its lowest and highest retimed bandwidth.

    The figures are named ``pipeline_timeline``, ``pipeline_timeline_2`` and so on. Without a pipeline, there is one
    figure that does not apply.
    """
    runs = {label: run for label, run in comparison.first_runs.items() if has_pipeline([run])}
    if not runs:
        yield ReportFigure(_NAME, "Pipeline timeline", "", None, "no run sets mesh.stages", applicable=False)
    by_method = [_list_sources(label, run) for label, run in runs.items()]
    sources = [source for some in by_method for source in some]
    if len(sources) > MAX_TIMELINES:
        sources = [some[0] for some in by_method]
    for number, source in enumerate(sources[:MAX_TIMELINES], 1):
        yield _draw(_NAME if number == 1 else f"{_NAME}_{number}", source, comparison.seeds > 1)
    if omitted := list_labels(source.label for source in sources[MAX_TIMELINES:]):
        reason = f"a report draws at most {MAX_TIMELINES}; report the other runs separately"
        yield ReportFigure(f"{_NAME}_{MAX_TIMELINES + 1}", f"Pipeline timelines of {omitted}", "", None, reason)


def _list_sources(label: str, run: Run) -> list[_Source]:
    own = _Source(label, run, run.timed_path, run.bandwidth)
    # Prefer retimings that change nothing but the bandwidth.
    traced = [retimed for retimed in run.retimed if (retimed.path / "trace.json").exists()]
    alike = [
        retimed
        for retimed in traced
        if key_without_bandwidth(retimed.conditions) == key_without_bandwidth(run.conditions)
    ]
    sources = [own]
    for retiming in dict.fromkeys((alike or traced)[:1] + (alike or traced)[-1:]):
        if not alike:
            sources.append(
                _Source(f"{label}, retimed with {retiming.path.name}", run, retiming.path, retiming.bandwidth)
            )
        elif retiming.bandwidth != own.bandwidth:
            sources.append(_Source(label, run, retiming.path, retiming.bandwidth))
    return sources


def _draw(name: str, source: _Source, several_seeds: bool) -> ReportFigure:
    rate = "" if source.bandwidth is None else rate_label(source.bandwidth)
    subject = source.label if rate in source.label else f"{source.label} at {rate}"
    title = f"Pipeline timeline: {subject}"
    try:
        timeline = read_pipeline_timeline(source.folder / "trace.json", source.run.scenario.get("steps", 1))
    except InputError as error:
        return ReportFigure(name, title, "", None, str(error))
    idle, ideal = format_share(timeline.idle_share), format_share(timeline.ideal_idle_share)
    answer = f"Stages are idle for {idle} of {'the step' if timeline.flushes else 'the time'} (ideal: {ideal})"
    plural = "" if timeline.micro_batches == 1 else "es"
    setting = f"{subject}; {timeline.micro_batches} micro-batch{plural} per step"
    caption = _describe(timeline)
    if get_mesh_shape(source.run).per_stage.workers > 1:
        caption += " Lanes show replica 0 and shard 0."
    if several_seeds:
        caption += " First seed."
    return ReportFigure(name, title, caption, plot_pipeline_timeline(timeline, f"{answer}\n{wrap_label(setting, 72)}"))


def _describe(timeline: PipelineTimeline) -> str:
    idle, ideal = format_share(timeline.idle_share), format_share(timeline.ideal_idle_share)
    steps = f"step {timeline.steps[0]}"
    if len(timeline.steps) > 1:
        steps = f"steps {timeline.steps[0]} to {timeline.steps[-1]}"
    lines = "Lines run from a message's departure to its arrival."
    if timeline.flushes:
        return (
            f"Stages are idle for {idle} of {steps}. With P = {timeline.stages} equal stages, M = "
            f"{timeline.micro_batches} micro-batches and free communication, the bubble would be (P − 1)/(M + P − 1) = "
            f"{ideal}. Communication and unequal stages add to it. Numbers are micro-batches. {lines}"
        )
    state = "the steady state" if timeline.steady else "a run that is too short to reach a steady state"
    return (
        f"Stages are idle for {idle} of the time in {steps} of {state}. This pipeline is never flushed, so equal "
        "stages with free communication would not idle once it is full. Numbers count micro-batches from the start of "
        f"the run, and shades alternate with each stage's steps. {lines}"
    )
