"""``nn.SyncBatchNorm`` on the CPU, with the collectives of PyTorch's GPU implementation."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from simdist._src.extras.launcher.kernels.fused_layers import fuse_operators


class _Statistics(torch.autograd.Function):
    """Maps ``x`` [channels, n] to the mean and biased variance [channels] over all ranks, and their total count."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, group: Any) -> tuple[Tensor, Tensor, Tensor]:
        variance, mean = torch.var_mean(x, 1, correction=0) if x.shape[1] else x.new_zeros(2, len(x))
        own = torch.cat([mean, variance, x.new_tensor([x.shape[1]])])
        rows = [torch.empty_like(own) for _ in range(dist.get_world_size(group))]
        dist.all_gather(rows, own, group)
        means, variances, counts = torch.stack(rows).split([len(x), len(x), 1], 1)
        total = counts.sum()
        mean = (counts * means).sum(0) / total
        ctx.group = group
        ctx.save_for_backward(x, mean, total)
        ctx.mark_non_differentiable(total)
        return mean, (counts * (variances + (means - mean).square())).sum(0) / total, total

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        x, mean, total = ctx.saved_tensors
        dist.all_reduce(summed := torch.stack(grads[:2]), group=ctx.group)
        return (summed[0, :, None] + 2 * summed[1, :, None] * (x - mean[:, None])) / total, None


def _forward(layer: Any, input: Tensor) -> Tensor:
    if not (layer.training and dist.is_initialized() and dist.get_world_size(layer.process_group) > 1):
        return nn.modules.batchnorm._BatchNorm.forward(layer, input)
    layer._check_input_dim(input)
    output: Tensor = _normalize(layer, input)
    return output


@fuse_operators
def _normalize(layer: Any, input: Tensor) -> Tensor:
    x = input.to(torch.promote_types(input.dtype, torch.float32))
    mean, variance, count = _Statistics.apply(x.transpose(0, 1).flatten(1), layer.process_group)
    if layer.track_running_stats:
        layer.num_batches_tracked.add_(1)
        momentum = 1 / int(layer.num_batches_tracked) if layer.momentum is None else layer.momentum
        with torch.no_grad():
            layer.running_mean.lerp_(mean.to(layer.running_mean), momentum)
            layer.running_var.lerp_((variance * count / (count - 1)).to(layer.running_var), momentum)
    shape = (-1,) + (1,) * (x.ndim - 2)
    x = (x - mean.view(shape)) * (variance + layer.eps).rsqrt().view(shape)
    x = x if layer.weight is None else x * layer.weight.view(shape)
    x = x if layer.bias is None else x + layer.bias.view(shape)
    output: Tensor = x.to(input.dtype)
    return output


def allow_sync_batch_norm() -> None:
    """Let ``nn.SyncBatchNorm``, and DDP around it, accept CPU tensors."""
    # Both methods reject CPU tensors, and scripts use torch's classes directly, so they are replaced in place.
    # mypy forbids replacing methods.
    nn.SyncBatchNorm.forward = _forward  # type: ignore[assignment]
    DistributedDataParallel._passing_sync_batchnorm_handle = lambda self, module: None  # type: ignore[method-assign]
