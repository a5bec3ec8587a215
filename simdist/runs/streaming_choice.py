"""The choice between gathering one FSDP unit at a time and gathering the whole model."""

from __future__ import annotations

from dataclasses import replace

from simdist.runs.process_memory import count_parameter_bytes, estimate_pass_bytes
from simdist.scenario import Scenario
from simdist.scenario.streaming import find_streaming_obstacle, get_min_streamed_bytes
from simdist.schedules import Job
from simdist.settings import is_built_in


def explain_whole_model(scenario: Scenario, job: Job, workers: int) -> str | None:
    """Return why processes with up to ``workers`` workers each gather the whole model, or None if they stream it."""
    if obstacle := find_streaming_obstacle(scenario):
        return obstacle
    if count_parameter_bytes(scenario, job) < get_min_streamed_bytes(scenario):
        return "the model is small"
    if job.task.shares_module and workers > 1:
        return "the workers of a process share one module (engine.name=ray with engine.workers_per_actor=1 streams)"
    if job.task.streaming_obstacle:
        return job.task.streaming_obstacle
    if any(a.rule.needs_closure for a in job.layout().assignments):
        return "the optimizer may differentiate the whole model again"
    if scenario.engine.streaming or workers == 1:
        return None
    if workers == scenario.workers:
        return "one process holds all shards (engine.name=ray with several actors streams)"
    if estimate_pass_bytes(scenario, replace(job, streams=True), workers) > estimate_pass_bytes(scenario, job, workers):
        return f"streaming would keep the activations of {workers} workers at once"
    return None


def select_streaming(scenario: Scenario, job: Job, workers: int) -> Job:
    """Return ``job``, set to stream if processes with up to ``workers`` workers each can and should."""
    if explain_whole_model(scenario, job, workers):
        return job
    recomputes_norms = job.swa is not None and bool(job.task.buffers())
    return replace(job, streams=True, evaluates_shards=is_built_in(scenario.schedule) and not recomputes_norms)
