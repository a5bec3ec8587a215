"""The resolution of a scenario's ``precision`` for its task and its job."""

from __future__ import annotations

from dataclasses import replace

import torch

from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario, torch_dtype
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.precision import Precision

#: The initial scale of ``torch.amp.GradScaler``.
DEFAULT_LOSS_SCALE = 2.0**16


def set_task_precision(scenario: Scenario, task: Task) -> None:
    """Tell ``task`` what to cast: the inputs of its units, and the output from which the loss is computed."""
    settings = scenario.precision
    task.casts_unit_inputs = settings.cast_forward_inputs
    if settings.output_dtype is None:
        if {scenario.computes_in, *task.list_matmul_dtypes()} & {"bfloat16", "float16"}:
            task.output_dtype, task.widens_loss = torch.float32, True
    elif settings.output_dtype != "unchanged":
        task.output_dtype = torch_dtype(settings.output_dtype)


def build_precision(scenario: Scenario, task: Task) -> Precision:
    """Return the job's policy, after tracing the dtypes in which the matmuls of ``task`` run under it."""
    settings = scenario.precision
    compute = None if settings.param_dtype is None else torch_dtype(settings.param_dtype)
    reduce = None if compute is None and settings.reduce_dtype is None else torch_dtype(scenario.reduces_in)
    task.trace_dtypes(compute or scenario.torch_dtype)
    scale = select_loss_scale(scenario, task)
    return Precision(compute, reduce, settings.matmul == "fp8", scale, settings.growth_interval)


def select_loss_scale(scenario: Scenario, task: Task) -> float | None:
    """Return the initial loss scale, or None for no scaling."""
    settings = scenario.precision
    if settings.loss_scale != "auto":
        return settings.loss_scale
    uses_float16 = "float16" in (settings.param_dtype, settings.reduce_dtype, *task.list_matmul_dtypes())
    return DEFAULT_LOSS_SCALE if uses_float16 else None


def unscale_shared_gradients(job: Job) -> Job:
    """Return a job that keeps no gradients scaled if anything but a sum over its workers receives them."""
    compresses = job.compressions.replicas or job.compressions.shards
    is_shared = compresses or job.attack or job.privacy or any(stage.lent for stage in job.stages)
    return replace(job, precision=job.precision.widen_scaled_sums()) if is_shared else job
