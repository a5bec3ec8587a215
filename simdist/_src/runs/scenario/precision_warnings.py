"""Notes on the dtypes in which a run computes its passes and its loss."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.settings import is_built_in
from simdist._src.models.decoder_task import BaseDecoderTask
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.training.schedules import Job
from simdist._src.worker.codecs import Cast
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.program.objective import MicroBatch, RngKey


def review_compute_dtype(scenario: Scenario) -> list[str]:
    """Report the compute dtype if the encoding of gathered parameters (``wire.params``) may affect it unexpectedly."""
    wire, dtype = scenario.wire.params, scenario.computes_in
    rates = scenario.compute.rates
    slower = rates["training", dtype] < rates["training", "bfloat16"]
    if wire is None or scenario.precision.param_dtype is not None:
        return []
    codec, sharded = get_cached_codec(wire), scenario.mesh.shards > 1
    if not sharded and dtype != scenario.dtype:
        return [f"wire.params: {wire} only times the passes as {dtype}; without shards, no parameters are gathered"]
    if not slower or codec.lossless(scenario.torch_dtype) or not (sharded or isinstance(codec, Cast)):
        return []
    slow = f"the passes compute in {dtype}, slower than bfloat16 on {scenario.compute.device}"
    advice = " (set precision.param_dtype for mixed precision)" if "precision" in scenario.schedule.trains else ""
    return [f"wire.params: {wire} only sets how parameters are sent; {slow}{advice}"]


def review_gpu_settings(scenario: Scenario) -> Iterator[str]:
    """Report settings for GPUs that have no effect, or less than the user may expect."""
    compute = scenario.compute
    if scenario.precision.matmul is not None:
        if lacking := [group.device for group in compute.list_devices() if "float8" not in group.sheet.peaks]:
            yield f"precision.matmul: {lacking[0]} has no float8 matmuls, so they are timed as without it"
        else:
            yield "precision.matmul: fp8 only changes the time of the passes, not their values, bytes or memory"
    if scenario.computes_in == "bfloat16":
        for settings in compute.list_devices():
            if settings.sheet.kernels and "bfloat16" not in settings.sheet.peaks:
                yield f"{settings.device} has no bfloat16, so its passes are timed in float32; float16 would be faster"
                break
    if compute.operator_model is None:
        cause = "compute.mfu is set" if compute.sheet.kernels else f"{compute.device} is not a GPU preset"
        if compute.software in ("eager", "megatron"):
            yield f"compute.software: {compute.software} does not affect the times, because {cause}"
        if compute.attention_kernel is not None:
            yield f"compute.attention_kernel: {compute.attention_kernel} does not affect the times, because {cause}"
    elif compute.attention_kernel not in (None, "tuned") and compute.operator_model.software.tuned_attention:
        yield f"compute.attention_kernel: {compute.device} has a rate only for tuned kernels, which is used instead"


def review_loss_dtype(scenario: Scenario, job: Job) -> list[str]:
    """Warn if the user's code computes the loss in 16 bits, or in another dtype than ``precision.output_dtype``.

    Raises:
        InputError: if the model's forward pass fails in mixed precision.
    """
    task, compute_dtype = job.task, job.precision.compute or scenario.torch_dtype
    if compute_dtype.itemsize > 2 and (task.widens_loss or task.output_dtype in (None, compute_dtype)):
        return []
    if isinstance(task, BaseDecoderTask) and is_built_in(task):  # it casts its logits, and a CPU's pass takes minutes
        return []
    micro = MicroBatch(task.batch(0, 1), RngKey(0, 1))
    with torch.no_grad(), task.around(micro.draw), task.provide_initial(compute_dtype) as params:
        try:
            loss = task.forward(params, task.buffers(), micro)[0]
        except RuntimeError as error:
            if isinstance(error, SimdistError):
                raise
            key = "dtype" if job.precision.compute is None else "precision.param_dtype"
            cast = "; the loss gets the output in float32 unless precision.output_dtype is unchanged" * task.widens_loss
            raise InputError(
                f"{key}: got {scenario.precision.param_dtype or scenario.dtype!r}, in which the forward pass fails "
                f"({error}); expected a model that casts its buffers where they meet activations, because FSDP2's "
                f"mixed precision casts only parameters and the inputs of units{cast}"
            ) from error
    if loss.dtype != compute_dtype or task.output_dtype in (None, compute_dtype):
        return []
    computed, wanted = (str(dtype).removeprefix("torch.") for dtype in (loss.dtype, task.output_dtype))
    return [f"precision.output_dtype: the workload computes its loss in {computed}, not {wanted}; cast its inputs"]
