"""The choice between gathering one FSDP unit at a time and gathering the whole model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import torch

from simdist._src.base.machine.limits import Capacity, machine_memory
from simdist._src.base.settings import is_built_in
from simdist._src.models.paging import BUILT_WHOLE
from simdist._src.runs.process_memory import (
    count_parameter_bytes,
    estimate_heap_slack,
    estimate_pass_bytes,
    estimate_tensor_bytes,
)
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.streaming import MAX_WHOLE_SHARE, MIN_STREAMED_BYTES, find_streaming_obstacle
from simdist._src.training.schedules import Job

#: For each process, the memory of its host, followed by that of its GPU if it has one.
Capacities = Sequence[Sequence[Capacity]]
#: By default, streaming must save at least this share of a process's memory.
_MIN_SAVING = 0.1


def explain_whole_model(scenario: Scenario, job: Job, workers: int, capacities: Capacities | None = None) -> str | None:
    """Return why processes with up to ``workers`` workers each gather the whole model, or None if they stream it.

    A module that the driver has built whole may still fail its trial passes in the actors.

    Args:
        capacities: by default, all processes are on this machine.
    """
    if obstacle := find_streaming_obstacle(scenario):
        return obstacle
    if not scenario.engine.streaming and (reason := _explain_default(scenario, job, workers, capacities)):
        return reason
    if job.task.shares_module and workers > 1:
        return "the workers of a process share one module (engine.name=ray with engine.workers_per_actor=1 streams)"
    if job.task.streaming_obstacle and (scenario.engine.streaming or job.task.streaming_obstacle != BUILT_WHOLE):
        return job.task.streaming_obstacle
    if any(a.rule.needs_closure for a in job.layout().assignments):
        return "the optimizer may differentiate the whole model again"
    return None


def _explain_default(scenario: Scenario, job: Job, workers: int, capacities: Capacities | None) -> str | None:
    """Return why streaming would not pay, or None if it would."""
    model = count_parameter_bytes(scenario, job)
    if model < MIN_STREAMED_BYTES:
        return "the model is small"
    if workers == scenario.workers:
        return "one process holds all shards (engine.name=ray with several actors can stream)"
    passes = estimate_pass_bytes(scenario, job, workers)
    slack = estimate_heap_slack(scenario, job, workers)
    size = (estimate_tensor_bytes(scenario, job, workers) or passes) + slack
    # A GPU's parameters are initialized on its host.
    needs = [size] if scenario.engine.device == "cpu" else [model, size]
    capacities = capacities or _list_local_capacities(scenario, -(-scenario.workers // workers))
    users = Counter(pair for pairs in capacities for pair in zip(pairs, needs, strict=False))
    share = max(count * need / capacity.size for (capacity, need), count in users.items())
    if share <= MAX_WHOLE_SHARE:
        return f"that takes only {share:.0%} of the memory (engine.streaming=true streams anyway)"
    if passes + slack - estimate_pass_bytes(scenario, enable_streaming(scenario, job), workers) < _MIN_SAVING * size:
        return f"streaming would save little beside the activations of {workers} worker{'s' * (workers > 1)}"
    return None


def _list_local_capacities(scenario: Scenario, processes: int) -> Capacities:
    host = Capacity("host", "this machine", machine_memory())
    indices = range(torch.cuda.device_count() if scenario.engine.device == "cuda" else 0)
    gpus = [Capacity(str(i), f"GPU {i}", torch.cuda.get_device_properties(i).total_memory) for i in indices]
    return [[host, gpus[i % len(gpus)]] if gpus else [host] for i in range(processes)]


def enable_streaming(scenario: Scenario, job: Job) -> Job:
    """Return ``job``, set to stream."""
    recomputes_norms = job.swa is not None and bool(job.task.buffers())
    return replace(job, streams=True, evaluates_shards=is_built_in(scenario.schedule) and not recomputes_norms)


def describe_choice(reason: str | None) -> str:
    """Return the line with which a run reports a result of :func:`explain_whole_model`."""
    if reason is None:
        return "streaming: workers gather one unit at a time, to save memory; engine.streaming=false may be faster"
    return f"engine.streaming: workers gather the whole model, because {reason}"
