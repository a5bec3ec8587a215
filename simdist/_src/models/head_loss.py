"""The cross entropy of a language model's output head, computed in chunks so that large logits are never held whole.

As in Liger Kernel's fused linear cross entropy (Hsu et al., arXiv 2410.10989), each chunk's gradients are computed
right after its loss. Nothing is therefore computed twice.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.models.compilation import select_kernel
from simdist._src.models.decoder_blocks import cross_entropy

#: The most logits that exist at a time. In float32, they take 1 GiB.
MAX_LOGITS = 2**28

_SumFn = Callable[[Tensor, Tensor, Tensor], Tensor]


def compute_head_loss(x: Tensor, weight: Tensor, targets: Tensor, dtype: torch.dtype | None, compiles: bool) -> Tensor:
    """Return the mean cross entropy in nats: a scalar, or one for each copy of the head, over its part of the batch.

    Args:
        x: The normalized hidden states, [batch, context, width].
        weight: The head, [vocabulary, width] or [copies, vocabulary, width].
        targets: The tokens to predict, [batch, context].
        dtype: The dtype to which the logits are cast, or None for no cast.
        compiles: Whether to use ``torch.compile``.
    """
    vocabulary, width = weight.shape[-2:]
    # Plans describe a job that holds its logits, and vmap cannot map the chunked function.
    is_whole = targets.numel() * vocabulary <= MAX_LOGITS or x.is_meta or torch._C._functorch.is_batchedtensor(x)
    if is_whole and weight.ndim == 2:
        return select_kernel(_average_losses, compiles)(x, weight, targets, dtype)
    copies = weight.shape[:-2]
    x, targets = x.reshape(*copies, -1, width), targets.reshape(*copies, -1)
    total: _SumFn = partial(select_kernel(_sum_losses, compiles), dtype=dtype)
    if is_whole:
        return total(x, weight, targets) / targets.shape[-1]
    tokens = max(1, MAX_LOGITS // (copies.numel() * vocabulary))
    if torch.is_grad_enabled() and (x.requires_grad or weight.requires_grad):
        loss: Tensor = _ChunkedLoss.apply(total, tokens, x, weight, targets)
        return loss
    chunks = zip(x.split(tokens, -2), targets.split(tokens, -1), strict=True)
    return torch.stack([total(part, weight, goal) / targets.shape[-1] for part, goal in chunks]).sum(0)


def _average_losses(x: Tensor, weight: Tensor, targets: Tensor, dtype: torch.dtype | None) -> Tensor:
    return cross_entropy(x @ weight.mT, targets, dtype)


def _sum_losses(x: Tensor, weight: Tensor, targets: Tensor, dtype: torch.dtype | None) -> Tensor:
    """Return the losses of ``x`` [..., tokens, width], summed over the tokens in at least float32."""
    logits = (x @ weight.mT).to(dtype or x.dtype)
    losses = F.cross_entropy(logits.flatten(0, -2), targets.flatten(), reduction="none")
    return losses.view(targets.shape).sum(-1, dtype=torch.promote_types(logits.dtype, torch.float32))


class _ChunkedLoss(torch.autograd.Function):
    """The mean of the losses that ``total(x, weight, targets)`` sums, over ``tokens`` tokens at a time."""

    @staticmethod
    def forward(ctx: Any, total: _SumFn, tokens: int, x: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
        head = weight.detach().requires_grad_()
        weight_grad = torch.zeros_like(weight, dtype=torch.promote_types(weight.dtype, torch.float32))
        losses, input_grads = [], []
        for part, goal in zip(x.split(tokens, -2), targets.split(tokens, -1), strict=True):
            # The gradients are those of the sum, since those of a mean over many tokens underflow in float16.
            with torch.enable_grad():
                leaf = part.detach().requires_grad_()
                loss = total(leaf, head, goal)
                input_grad, head_grad = torch.autograd.grad(loss.sum(), (leaf, head))
            losses.append(loss.detach())
            input_grads.append(input_grad)
            weight_grad += head_grad
        ctx.total = total
        ctx.save_for_backward(x, weight, targets, torch.cat(input_grads, -2), weight_grad)
        return torch.stack(losses).sum(0) / targets.shape[-1]

    @staticmethod
    def backward(ctx: Any, *output_grads: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, targets, *grads = ctx.saved_tensors
        factor = output_grads[0] / targets.shape[-1]
        if torch.is_grad_enabled():  # a Hessian-vector product needs the graph of the gradients
            leaves = [tensor if tensor.requires_grad else tensor.detach().requires_grad_() for tensor in (x, weight)]
            grads = torch.autograd.grad(ctx.total(*leaves, targets), leaves, factor, create_graph=True)
        else:
            grads = [(grad * factor[..., None, None]).to(x.dtype) for grad in grads]
        return None, None, *grads, None
