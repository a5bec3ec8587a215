"""Dynamic loss scaling as in ``torch.amp.GradScaler``: an overflow skips the step and halves the scale.

Workers that average their gradients skip a step together, so a replica that takes local steps has its own scale. A
skipped step runs the optimizer and discards the result. Its bytes and time are therefore those of any other step.

The shards, and then the pipeline stages, all-reduce a flag of 4 bytes as ``grad_overflow``. Replicas send none, because
in a real job an overflow reaches them with the gradients.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from simdist._src.models.stages import StagePass, Tensors
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.parallelism.worker_state import WorkerState
from simdist._src.worker.program import Worker
from simdist._src.worker.program.loss_scaler import LossScaler

#: The key of the :class:`LossScale` in ``WorkerState.memories``, which has it only if the job scales its loss.
STATE_KEY = "loss_scale"
_PURPOSE = "grad_overflow"


class LossScale(NamedTuple):
    """A worker's loss scale for the next step.

    Attributes:
        streak: The number of steps since the scale last changed.
        skips: Whether the latest gradients have overflowed, so that their update is discarded.
    """

    scale: float
    streak: int = 0
    skips: bool = False


def init_loss_scale(job: Job) -> dict[str, LossScale]:
    """Return the initial entry of ``WorkerState.memories``, or none if the job does not scale its loss."""
    return {} if job.precision.loss_scale is None else {STATE_KEY: LossScale(job.precision.loss_scale)}


def is_skipped(state: WorkerState) -> bool:
    """Return whether the gradients that were last computed for ``state`` have overflowed."""
    return STATE_KEY in state.memories and state.memories[STATE_KEY].skips


def make_scaler(job: Job, state: WorkerState) -> LossScaler | None:
    """Return the scaler for a step from ``state``, or None if the job does not scale its loss."""
    if job.precision.loss_scale is None:
        return None
    # FSDP2 divides by about the root of the number of workers before it sums in float16.
    predivisor, workers = 1, job.mesh.workers
    while workers % predivisor == 0 and workers > predivisor**2:
        predivisor *= 2
    return LossScaler(_read_scale(job, state).scale, job.precision.reduce or _get_like(state).dtype, predivisor)


async def update_loss_scale(
    job: Job, worker: Worker, peers: Worker, scaler: LossScaler, state: WorkerState, shards: Values
) -> LossScale:
    """Agree on whether a step's gradients have overflowed, and return the scale after the step.

    Args:
        worker: The worker, with the shards and stages that skip the step together.
        peers: The worker, with the replicas that do.
        state: The state before the step.
        shards: This worker's shards of the mean gradients.
    """
    await charge_elementwise(worker, job.layout(), shards, "unscale", operands=1)
    flag = worker.ops.alike(_get_like(state).new_full((1,), scaler.has_overflowed, dtype=torch.float32))
    mesh = worker.labelled(_PURPOSE, "flag", "packed", "fp32").mesh
    flag = await mesh.stages.sum(await mesh.shards.sum(flag))
    await job.sum_scalar(_PURPOSE, "flag")
    flag = await peers.mesh.measuring().replicas.sum(flag)
    before = _read_scale(job, state)
    if flag.is_meta:
        return before
    if flag.any():
        scaler.back_off()
        return LossScale(scaler.scale, skips=True)
    if before.streak + 1 < job.precision.growth_interval:
        return LossScale(before.scale, before.streak + 1)
    return LossScale(2 * before.scale)


def run_stage_backward(result: StagePass, output_grads: Tensors, scaler: LossScaler | None) -> tuple[Tensors, Values]:
    """Run the backward pass of a part of a model, and return the gradients of its inputs and of its parameters.

    Parts exchange true gradients, so they need not have the same scale.
    """
    if scaler is None:
        return result.backward(output_grads)
    # The last stage of a plan has no gradient to start from.
    scaled = tuple(scaler.apply(grad).to(x.dtype) for x, grad in zip(result.outputs, output_grads, strict=False))
    input_grads, grads = result.backward(scaled)
    return tuple(map(scaler.unscale_activation, input_grads)), {name: scaler.unscale(x) for name, x in grads.items()}


def _read_scale(job: Job, state: WorkerState) -> LossScale:
    # The workers of a parameter server keep no state.
    scale: LossScale = state.memories.get(STATE_KEY) or init_loss_scale(job)[STATE_KEY]
    return scale


def _get_like(state: WorkerState) -> torch.Tensor:
    return next(iter(state.params or state.still.values()))
