"""Functional building blocks of a decoder-only transformer: norms, attention and MLPs.

The residual stream has shape ``[batch, context, width]``. Keys and values have shape ``[batch, kv_heads, context,
head_dim]``. Queries have shape ``[batch, kv_heads, group, context, head_dim]``: each key/value head is shared by
``group`` query heads (grouped-query attention, arXiv 2305.13245).

The parameters of linear layers and norms may have a leading dimension of *copies*. Each copy then serves an equal,
consecutive part of the batch, so that one backward pass gives the separate gradients of several replicas.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.models.residual_stream import METRIC_SUFFIX, normalize_by_metric

Params = dict[str, Tensor]
#: Maps (queries, keys, values) to an output with the shape of the queries.
Attention = Callable[[Tensor, Tensor, Tensor], Tensor]

EPS = 1e-5


class PositionTables(NamedTuple):
    """Precomputed rotary embedding (RoPE) tables and the causal attention mask for one sequence length.

    Attributes:
        cos: cosines of the rotary angles, [context, head_dim / 2].
        sin: sines of the rotary angles, [context, head_dim / 2].
        mask: causal mask, [context, context]. :func:`make_position_tables` makes it boolean, true above the diagonal.
    """

    cos: Tensor
    sin: Tensor
    mask: Tensor


def make_position_tables(
    context: int, size: int, base: float, dtype: torch.dtype, device: torch.device
) -> PositionTables:
    """Return the cosines and sines of rotary embeddings (RoPE, arXiv 2104.09864) and a boolean causal mask.

    ``context`` is the sequence length, ``size`` the head dimension, and ``base`` the RoPE theta, such as 10000.
    """
    frequencies = base ** (-torch.arange(0, size, 2, dtype=torch.float64, device=device) / size)
    angles = torch.outer(torch.arange(context, dtype=torch.float64, device=device), frequencies)
    mask = torch.ones(context, context, dtype=torch.bool, device=device).triu(1)
    return PositionTables(angles.cos().to(dtype), angles.sin().to(dtype), mask)


def apply_rotary(x: Tensor, at: PositionTables) -> Tensor:
    """Apply RoPE to ``x`` [..., context, head_dim] with the tables ``at``, pairing element i with i + head_dim / 2."""
    a, b = x.chunk(2, dim=-1)
    return torch.cat((a * at.cos - b * at.sin, a * at.sin + b * at.cos), dim=-1)


def apply_norm(x: Tensor, params: Params, name: str) -> Tensor:
    """Apply the norm layer ``name`` to ``x``: LayerNorm if ``params`` contains ``{name}.bias``, otherwise RMSNorm."""
    gain = params[f"{name}.weight"]
    bias = params.get(f"{name}.bias")
    if (metric := params.get(f"{name}.weight{METRIC_SUFFIX}")) is not None:
        if bias is None:
            return normalize_by_metric(x, metric, EPS)
        return normalize_by_metric(x - x.mean(-1, keepdim=True), metric, EPS) + bias
    if gain.ndim == 2:
        x = F.rms_norm(x, gain.shape[1:], None, EPS) if bias is None else F.layer_norm(x, gain.shape[1:], eps=EPS)
        rows = x.reshape(len(gain), -1, x.shape[-1]) * gain.unsqueeze(1)
        return (rows if bias is None else rows + bias.unsqueeze(1)).view(x.shape)
    if bias is None:
        return F.rms_norm(x, gain.shape, gain, EPS)
    return F.layer_norm(x, gain.shape, gain, bias, EPS)


def linear(x: Tensor, params: Params, name: str) -> Tensor:
    """Apply a linear layer to ``x``, using ``params["{name}.weight"]`` and, if present, ``params["{name}.bias"]``."""
    weight, bias = params[f"{name}.weight"], params.get(f"{name}.bias")
    if weight.ndim == 2:
        return F.linear(x, weight, bias)
    rows = x.reshape(len(weight), -1, x.shape[-1])
    y = torch.bmm(rows, weight.mT) if bias is None else torch.baddbmm(bias.unsqueeze(1), rows, weight.mT)
    return y.view(*x.shape[:-1], -1)


def look_up(table: Tensor, indices: Tensor) -> Tensor:
    """Return the rows ``indices`` [batch, context] of ``table`` [rows, width] or [copies, rows, width]."""
    if table.ndim == 2:
        return F.embedding(indices, table)
    copies, rows, width = table.shape
    offsets = torch.arange(0, copies * rows, rows, device=indices.device).unsqueeze(1)
    return F.embedding(indices.reshape(copies, -1) + offsets, table.flatten(0, 1)).view(*indices.shape, width)


def make_unfused_attention(mask: Tensor) -> Attention:
    """Return an attention function ``(q, k, v) -> output`` of plain matmuls; ``mask`` is true at the scores to hide.

    Fused CPU kernels are avoided: they either lack a ``torch.func.vmap`` batching rule or round differently.
    """

    def attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        k, v = k.unsqueeze(-3), v.unsqueeze(-3)
        scores = (q / math.sqrt(q.shape[-1])) @ k.mT
        return scores.masked_fill(mask, -math.inf).softmax(-1) @ v

    return attend


def fused_attention(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Compute causal attention with a fused kernel (FlashAttention, arXiv 2307.08691). The result has ``q``'s shape.

    ``q`` is [batch, kv_heads, group, context, head_dim]; ``k`` and ``v`` are [batch, kv_heads, context, head_dim]. Meta
    tensors are supported for counting memory and FLOPs, which by convention include masked scores.
    """
    if q.is_meta:
        out = torch.ops.aten._scaled_dot_product_flash_attention(q.flatten(-3, -2), k, v)[0]
        attended: Tensor = out.unflatten(-2, q.shape[-3:-1])
        return attended
    # The only fused kernel for float32 needs a key head for each query head.
    k = k.unsqueeze(-3).expand_as(q).flatten(-4, -3)
    v = v.unsqueeze(-3).expand_as(q).flatten(-4, -3)
    return _attend_heads(q.flatten(-4, -3), k, v).reshape(q.shape)


def _attend_heads(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Run fused causal attention, also under ``vmap``, on tensors of shape ``[batch, heads, context, head_dim]``."""
    if any(map(torch._C._functorch.is_batchedtensor, (q, k, v))):
        attended: Tensor = _FoldedAttention.apply(q, k, v)
        return attended
    return F.scaled_dot_product_attention(q, k, v, is_causal=True)


class _FoldedAttention(torch.autograd.Function):
    """A custom ``vmap`` rule for fused attention, which folds the mapped dimension into the batch.

    ``vmap``'s tensor wrappers hide ``requires_grad``, so the kernel drops the log-sum-exp that its backward pass needs
    (pytorch/pytorch#191085). This rule calls the kernel on the unwrapped tensors, where ``requires_grad`` is visible.
    """

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        """Save nothing. torch requires this method of every function that ``vmap`` transforms."""

    @staticmethod
    def vmap(info: Any, in_dims: tuple[int | None, ...], *inputs: Tensor) -> tuple[Tensor, int]:
        stacked = (
            x.expand(info.batch_size, *x.shape) if dim is None else x.movedim(dim, 0)
            for x, dim in zip(inputs, in_dims, strict=True)
        )
        return _attend_heads(*(x.flatten(0, 1) for x in stacked)).unflatten(0, (info.batch_size, -1)), 0


def select_params(params: Params, prefix: str) -> Params:
    """Return the parameters whose names start with ``prefix``, keyed by the rest of the name."""
    return {name.removeprefix(prefix): value for name, value in params.items() if name.startswith(prefix)}


def cross_entropy(logits: Tensor, targets: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return the mean cross entropy for ``targets`` [batch, context], in ``dtype`` (default: that of ``logits``)."""
    return F.cross_entropy(logits.to(dtype or logits.dtype).flatten(0, 1), targets.flatten())


def transformer_block(
    params: Params,
    x: Tensor,
    heads: int,
    kv: int,
    at: PositionTables | None,
    attend: Attention,
    gather: Callable[[Tensor], Tensor] = lambda x: x,
    scatter: Callable[[Tensor], Tensor] = lambda x: x,
    active_experts: int | None = None,
) -> Tensor:
    """Run one pre-norm transformer block on the hidden states ``x`` [batch, context, width], and return the new ones.

    Args:
        params: The ``.weight`` and optional ``.bias`` of ``norm1``, ``attn.{q,k,v,out}``, ``norm2`` and
            ``mlp.{gate,up,down}``. The MLP is SwiGLU if ``mlp.gate`` is present, otherwise GELU. Queries and keys are
            normalized if ``attn.q_norm`` and ``attn.k_norm`` are present.
        at: Cosines and sines of the rotary angles, or None to skip rotary embeddings.
        heads, kv: The numbers of query heads and of key/value heads.
        attend: The attention function ``(q, k, v) -> output``, such as :func:`fused_attention`.
        gather, scatter: Applied to the input and to the output of attention and of the MLP, for sequence parallelism.
        active_experts: The number of experts per token if the MLP is a mixture of experts, with ``mlp.router``.
    """
    h = gather(apply_norm(x, params, "norm1"))
    q, k, v = (linear(h, params, f"attn.{name}") for name in ("q", "k", "v"))
    # [batch, context, heads * size] -> [batch, kv, group, context, size] and [batch, kv, context, size]
    q = q.unflatten(-1, (kv, heads // kv, -1)).permute(0, 2, 3, 1, 4)
    k, v = (y.unflatten(-1, (kv, -1)).transpose(1, 2) for y in (k, v))
    if "attn.q_norm.weight" in params:
        q, k = apply_norm(q, params, "attn.q_norm"), apply_norm(k, params, "attn.k_norm")
    if at is not None:
        q, k = apply_rotary(q, at), apply_rotary(k, at)
    y = attend(q, k, v).permute(0, 3, 1, 2, 4).flatten(2)
    x = x + scatter(linear(y, params, "attn.out"))

    h = gather(apply_norm(x, params, "norm2"))
    if active_experts is not None:
        return x + scatter(mix_experts(params, h, active_experts))
    up = linear(h, params, "mlp.up")
    if "mlp.gate.weight" in params:
        inner = F.silu(linear(h, params, "mlp.gate")) * up
    else:
        inner = F.gelu(up, approximate="tanh")
    return x + scatter(linear(inner, params, "mlp.down"))


def mix_experts(params: dict[str, Tensor], x: Tensor, active: int) -> Tensor:
    """Return the output of the ``active`` experts that the router selects for each token of ``x`` [..., width].

    As in Mixtral (Jiang et al., arXiv 2401.04088), their outputs are summed, weighted by the softmax of their scores.
    Expert weights are stacked as ``[experts, out, in]``. There is no load-balancing loss.

    Meta tensors take the path of GPU implementations, so that FLOPs and memory count only the selected experts. Real
    tensors pass through all experts, which gives the same result with shapes that do not depend on the routing, as
    ``torch.func.vmap`` requires.
    """
    tokens = x.flatten(0, -2)
    scores = F.linear(tokens, params["mlp.router.weight"])
    best, selected = scores.topk(active, -1)
    weights = best.softmax(-1)
    if x.is_meta:
        # One row per (token, expert) pair. A single matrix stands in for the grouped matmul, whose cost is the same.
        rows = tokens.index_select(0, selected.flatten())[None]
        outputs = _run_experts(params, rows, lambda weight: weight[:1])[0].unflatten(0, (-1, active))
    else:
        outputs = _run_experts(params, tokens, lambda weight: weight).transpose(0, 1)
        weights = torch.zeros_like(scores).scatter(-1, selected, weights)
    mixed: Tensor = (outputs * weights.unsqueeze(-1)).sum(-2)
    return mixed.reshape(x.shape)


def _run_experts(params: dict[str, Tensor], x: Tensor, select: Callable[[Tensor], Tensor]) -> Tensor:
    """Return the outputs [experts, tokens, width] of the MLPs whose weights ``select`` takes from each stack."""

    def project(x: Tensor, name: str) -> Tensor:
        weight = select(params[f"mlp.{name}.weight"])
        return torch.bmm(x.expand(len(weight), -1, -1), weight.mT)

    up = project(x, "up")
    inner = F.silu(project(x, "gate")) * up if "mlp.gate.weight" in params else F.gelu(up, approximate="tanh")
    return project(inner, "down")
