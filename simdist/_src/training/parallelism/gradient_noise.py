"""Estimates of the variance of per-example gradients, from the gradients of a step's micro-batches."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import add_operators
from simdist._src.training.parallelism.dtype_split import PassPart, split_by_dtype
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.loss_scaling import make_scaler
from simdist._src.training.parallelism.pass_order import describe_recomputation, issue_parts
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.worker.program import Worker
from simdist._src.worker.program.forward_segment import CostScales

#: The purpose under which the passes and transfers are logged.
PURPOSE = "batch_test"


class GradientNoise(NamedTuple):
    """The variance of one example's gradient g_i, relative to the gradient g of the whole batch.

    Attributes:
        total: ``sum(Var(g_i)) / ||g||^2``.
        parallel: The part of ``total`` in the direction of g, ``Var(<g_i, g>) / ||g||^4``, or None if not measured.
    """

    total: Tensor
    parallel: Tensor | None


async def measure_gradient_noise(
    replica: Replica, worker: Worker, state: WorkerState, step: int, *, parallel: bool
) -> GradientNoise:
    """Estimate the gradient noise of ``step``'s batch over all workers, without changing the training state.

    The gradient of a micro-batch of m examples has 1/m of one example's variance, so m times the sample variance over
    all micro-batches is an unbiased estimate of the latter. The passes are separate from those of training, whose
    gradients may be clipped, compressed or never averaged. Each worker gathers the parameters once, then all-reduces
    its full mean gradient and one or two numbers.

    Args:
        parallel: Also measure the variance along the mean gradient. That repeats all but the last micro-batch, because
            keeping their gradients until the mean is known would take one copy of the model each.
    """
    job = replica.job
    local = replica.local(state, state.params)
    if job.mesh.workers * job.accumulate == 1:
        # A variance needs two gradients, so draw a second micro-batch that training does not use.
        job = replace(job, accumulate=2)
    testing = worker.labelled(PURPOSE, "grads", "statistics")
    last = job.accumulate - 1
    full: Values = {}
    for unit in replica.layout.units:
        full |= await replica.layout.gather(unit, local, worker.labelled(PURPOSE, unit.name, "params"))
    full = {name: job.precision.computing(x) for name, x in full.items()}
    buffers = state.buffers | {piece.name: full[piece.name] for piece in replica.mutable_pieces}
    dtype = torch.promote_types(state.params[0].dtype, torch.float32)
    if (scaler := make_scaler(job, state)) is not None:
        scaler.dtype = dtype

    def flatten(gradients: Values) -> Tensor:
        return torch.cat([gradients[p.name].flatten(-len(p.shape)) for p in replica.layout.moving], -1).to(dtype)

    async def compute_gradient(micro: int) -> Tensor:
        await _simulate_pass(replica, testing, job.batch_costs.select(worker, step, micro))
        objective = replace(job.objective(step, (micro,), scaler=scaler), count=1)
        if scaler is not None:
            objective = replace(objective, accumulation_dtype=dtype)
        gradients = worker.ops.gradients(objective, full, buffers)
        packed = gradients.packed(flatten, "own")
        gradients.release()
        return worker.ops.realize(packed)

    total = gradient = await compute_gradient(0)
    squares = _dot(gradient, gradient)
    for micro in range(1, job.accumulate):
        gradient = await compute_gradient(micro)
        total = total + gradient
        squares = squares + _dot(gradient, gradient)
    mean = await testing.mesh.workers.mean(total / job.accumulate)
    signal = _dot(mean, mean)
    # Each sum has one term per micro-batch, centered on its mean over all workers.
    sums = [squares / signal - job.accumulate]
    if parallel:
        deviations = (_dot(gradient, mean) / signal - 1).square()
        for micro in range(last):
            deviations = deviations + (_dot(await compute_gradient(micro), mean) / signal - 1).square()
        sums.append(deviations)
    summed = await testing.mesh.workers.sum(torch.stack(sums, -1).to(dtype), part="variance")
    variances = summed * (job.micro_batch / (job.mesh.workers * job.accumulate - 1))
    return GradientNoise(variances[..., 0], variances[..., 1] if parallel else None)


def _dot(x: Tensor, y: Tensor) -> Tensor:
    return (x * y).sum(-1)


async def _simulate_pass(replica: Replica, worker: Worker, scales: CostScales) -> None:
    """Simulate the time of one micro-batch's forward and backward passes, and of the sums over its gradient."""
    job = replica.job
    passes = replica.layout.passes
    forward = [segment.scale(scales) for segment in passes.forward]
    flops = sum(segment.forward_flops for segment in forward)
    operators = [segment.forward_operators for segment in forward]
    for segment in (segment.scale(scales) for segment in passes.backward if segment.runs):
        recomputed_flops, recomputed = describe_recomputation(segment, job.activation_checkpointing)
        flops += segment.backward_flops + recomputed_flops
        operators += [segment.backward_operators, recomputed]
    numel = sum(unit.numel for unit in replica.layout.units)
    traffic = 3 * numel * getattr(torch, job.computes_in).itemsize
    traced = [share for segment in forward for share in segment.dtypes]
    parts = split_by_dtype(PassPart(job.computes_in, flops, add_operators(operators)), traced)
    await issue_parts(worker, [("forward and backward", traffic, parts)])
    await worker.compute(3.0 * numel, "sums", memory_bytes=traffic, work="elementwise", kernels=2)
