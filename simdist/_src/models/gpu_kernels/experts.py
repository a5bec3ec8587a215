"""Stand-ins for the mixture-of-experts layers of transformers that have no ``grouped_mm`` implementation.

Their reference code runs every expert on every token, or reads the routing from tensor values. Costs depend only on the
number of (token, expert) pairs, so the stand-ins send all pairs to one expert.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


def _multiply_grouped(rows: Tensor, weights: Tensor) -> Tensor:
    """Multiply each of ``rows`` [pairs, in] by one of ``weights`` [experts, in, out]."""
    return torch.bmm(rows[None], weights[:1]).squeeze(0)


def _route_llama4(layer: Any, hidden_states: Tensor) -> tuple[Tensor, Tensor]:
    tokens, experts = hidden_states.flatten(0, -2), layer.experts
    scores, logits = layer.router(tokens)
    rows = (tokens[:, None] * scores[:, : layer.top_k, None]).flatten(0, 1)
    return layer.shared_expert(tokens) + experts(rows).unflatten(0, (-1, layer.top_k)).sum(1), logits


def _run_llama4_experts(layer: Any, rows: Tensor) -> Tensor:
    gate, up = _multiply_grouped(rows, layer.gate_up_proj).chunk(2, -1)
    return _multiply_grouped(layer.act_fn(gate) * up, layer.down_proj)


def _route_dbrx(layer: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    out: Tensor = layer.mlp(hidden_states.flatten(0, -2).repeat(top_k_index.shape[-1], 1))
    output: Tensor = (out.unflatten(0, top_k_weights.shape) * top_k_weights[..., None]).sum(1).view_as(hidden_states)
    return output


def _run_dbrx_experts(layer: Any, rows: Tensor) -> Tensor:
    gate, up, down = (x.unflatten(0, (layer.moe_num_experts, -1)) for x in (layer.w1, layer.v1, layer.w2))
    hidden = layer.activation_fn(_multiply_grouped(rows, gate.mT)) * _multiply_grouped(rows, up.mT)
    return _multiply_grouped(hidden, down)


def _route_jetmoe(layer: Any, hidden_states: Tensor) -> tuple[Tensor, Tensor, Tensor, None, Tensor]:
    logits = layer.layer(hidden_states).float()
    scores, pairs = logits.topk(layer.top_k)
    return pairs.flatten(), pairs.flatten(), scores.softmax(-1).type_as(hidden_states).flatten(), None, logits


def _run_jetmoe_experts(layer: Any, inputs: Tensor, expert_size: None) -> Tensor:
    return _multiply_grouped(inputs, layer.weight.mT)


#: Stand-ins by (class, method).
METHODS: dict[tuple[str, str], Callable[..., Any]] = {
    ("Llama4TextMoe", "forward"): _route_llama4,
    ("Llama4TextExperts", "forward"): _run_llama4_experts,
    ("DbrxExperts", "forward"): _route_dbrx,
    ("DbrxExpertGLU", "forward"): _run_dbrx_experts,
    ("JetMoeTopKGating", "forward"): _route_jetmoe,
    ("JetMoeParallelExperts", "forward"): _run_jetmoe_experts,
}
