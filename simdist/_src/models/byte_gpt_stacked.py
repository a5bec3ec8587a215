"""The loss of ``byte_gpt`` for several workers at once, each with its own parameters and batch.

It equals ``torch.func.vmap`` of :meth:`simdist._src.models.byte_gpt.ByteGPTTask.loss` up to rounding, and is faster
because it uses fused kernels that ``vmap`` cannot batch. The residual stream is ``[workers, tokens, width]``.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.models.decoder_blocks import Params, PositionTables, select_params

#: Added to the mean square in RMSNorm.
NORM_EPS = 1e-6


class StackedByteGPTLoss:
    """A function that maps parameters ``[workers, ...]`` and ``(tokens,)`` to each worker's loss ``[workers]``.

    Args:
        tables: The rotary tables, in the dtype of the parameters: float32 or float64.
        output_dtype: The dtype in which to compute the cross entropy, or None for that of the parameters.
    """

    def __init__(self, depth: int, heads: int, tables: PositionTables, output_dtype: torch.dtype | None) -> None:
        self._depth, self._heads, self._output_dtype = depth, heads, output_dtype
        self._rotation = torch.complex(tables.cos, tables.sin).repeat(1, heads)  # [context, width / 2]

    def __call__(self, params: Params, batch: tuple[Tensor, ...]) -> Tensor:
        (tokens,) = batch  # [workers, batch, context + 1]
        workers, vocabulary, _ = params["embed"].shape
        first_rows = vocabulary * torch.arange(workers, device=tokens.device).unsqueeze(1)
        x = F.embedding(tokens[..., :-1].flatten(1) + first_rows, params["embed"].flatten(0, 1))
        for i in range(self._depth):
            x = self._run_block(select_params(params, f"blocks.{i}."), x)
        logits = _project(_rms_norm(x, params["norm"]), params["head"])[0].to(self._output_dtype or x.dtype)
        losses = F.cross_entropy(logits.flatten(0, 1), tokens[..., 1:].flatten(), reduction="none")
        return losses.view(workers, -1).mean(1)

    def _run_block(self, p: Params, x: Tensor) -> Tensor:
        h = _rms_norm(x, p["norm1"])
        q, k, v = _project(h, self._pair_rows(p["attn.q"]), self._pair_rows(p["attn.k"]), p["attn.v"])
        per_head = (-1, len(self._rotation), self._heads, x.shape[-1] // self._heads)
        q, k, v = (y.view(per_head).transpose(1, 2) for y in (self._rotate(q), self._rotate(k), v))
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + _project(attended.transpose(1, 2).reshape(x.shape), p["attn.out"])[0]

        h = _rms_norm(x, p["norm2"])
        if "mlp.gate" in p:
            gate, up = _project(h, p["mlp.gate"], p["mlp.up"])
            inner = F.silu(gate) * up
        else:
            inner = F.relu(_project(h, p["mlp.up"])[0]).square()
        return x + _project(inner, p["mlp.down"])[0]

    def _pair_rows(self, weight: Tensor) -> Tensor:
        """Reorder the rows of a query or key matrix so that the outputs that rotate together are adjacent.

        Queries and keys get the same order, so their dot products do not change.
        """
        paired: Tensor = weight.unflatten(1, (self._heads, 2, -1)).transpose(2, 3).flatten(1, 3)
        return paired

    def _rotate(self, x: Tensor) -> Tensor:
        """Apply rotary embeddings to adjacent pairs as complex numbers, giving [sequences, context, width / 2, 2]."""
        return torch.view_as_real(torch.view_as_complex(x.view(-1, *self._rotation.shape, 2)) * self._rotation)


class _Projections(torch.autograd.Function):
    """Linear layers with a common input. Autograd would return their weight gradients transposed in memory."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
        ctx.save_for_backward(x, *weights)
        return tuple(torch.bmm(x, weight.mT) for weight in weights)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, ...]:
        x, *weights = ctx.saved_tensors
        grad_x = torch.bmm(grads[0], weights[0])
        for grad, weight in zip(grads[1:], weights[1:], strict=True):
            grad_x.baddbmm_(grad, weight)
        return grad_x, *(torch.bmm(grad.mT, x) for grad in grads)


def _project(x: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
    """Multiply ``x`` [workers, tokens, inputs] by each of the ``weights`` [workers, outputs, inputs]."""
    results: tuple[Tensor, ...] = _Projections.apply(x, *weights)
    return results


class _RMSNorm(torch.autograd.Function):
    """RMSNorm with a backward pass that reads the activations half as often as autograd's does."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, gain: Tensor) -> Tensor:
        scale = (torch.linalg.vector_norm(x, dim=-1, keepdim=True).square_() / x.shape[-1] + NORM_EPS).rsqrt_()
        normalized: Tensor = x * scale
        ctx.save_for_backward(normalized, scale, gain)
        return normalized * gain.unsqueeze(1)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        normalized, scale, gain = ctx.saved_tensors
        product = grad * normalized
        grad_gain, along_x = product.sum(1), torch.bmm(product, gain.unsqueeze(-1))
        # dx = scale * (g - n * mean(g * n)), where n is the normalized x and g its gradient.
        grad_normalized = torch.mul(grad, gain.unsqueeze(1), out=product)
        return grad_normalized.addcmul_(normalized, along_x, value=-1 / gain.shape[-1]).mul_(scale), grad_gain


def _rms_norm(x: Tensor, gain: Tensor) -> Tensor:
    """Normalize ``x`` [workers, tokens, width] and multiply it by ``gain`` [workers, width]."""
    result: Tensor = _RMSNorm.apply(x, gain)
    return result
