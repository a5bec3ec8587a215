"""Stand-ins for the attention functions and masks of transformers.

A query costs as many keys as its window, chunk or sparse selection holds. As for any attention, a causal mask
reduces the time but not the FLOPs. Arguments have the names that transformers uses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.models.flops.stand_ins import run_attention, run_kernel


def make_mask(mask_dtype: torch.dtype | None, *, batch_size: int, kv_length: int, **options: Any) -> Tensor:
    """Return a mask [batch, 1, queries, keys] that takes no memory and has ``keys_per_query`` and ``is_causal``.

    Args:
        mask_dtype: The dtype of the mask, or None for that of the model.
    """
    # Early 5.x versions pass the queries' positions instead of their number.
    queries = options["q_length"] if "q_length" in options else len(options["cache_position"])
    window = options.get("local_size") or kv_length
    is_causal = "allow_is_bidirectional_skip" not in options
    keys = window if is_causal else 2 * window + 1
    mask = _expand_mask((batch_size, 1, queries, kv_length), mask_dtype or options.get("dtype"), keys)
    vars(mask)["is_causal"] = is_causal
    return mask


def _make_sparse_mask(config: Any, topk_indices: Tensor, query_states: Tensor, kv_length: int, **_: Any) -> Tensor:
    shape = len(query_states), 1, query_states.shape[-2], kv_length
    return _expand_mask(shape, query_states.dtype, topk_indices.shape[-1])


def _expand_mask(shape: tuple[int, ...], dtype: torch.dtype | None, keys_per_query: int) -> Tensor:
    mask = torch.zeros((), dtype=dtype, device="meta").expand(shape)
    vars(mask)["keys_per_query"] = keys_per_query
    return mask


def attend(
    module: Any, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any = None, *_: Any, **options: Any
) -> tuple[Tensor, None]:
    """Stand in for a function of ``AttentionInterface``."""
    keys = _count_keys(module, query.shape[-2], key.shape[-2], attention_mask, options)
    causal = options.get("is_causal")
    if causal is None:
        causal = getattr(attention_mask, "is_causal", getattr(module, "is_causal", True))
    return run_attention(query, key, value, keys, (attention_mask, *options.values()), bool(causal)), None


def _count_keys(module: Any, queries: int, keys: int, mask: Any, options: dict[str, Any]) -> int:
    """Return the largest number of keys that a query attends to."""
    if (selected := options.get("indices")) is not None:
        return int(selected.shape[-1])
    if (blocks := options.get("block_indices")) is not None:
        return int(blocks.shape[-1] * module.indexer.block_size)
    if hasattr(mask, "keys_per_query"):
        return int(mask.keys_per_query)
    # The layer derived its own mask. DeepSeek-V4 appends compressed keys to the window, and may select among them.
    if window := options.get("sliding_window"):
        limit = min((layer.index_topk for layer in module.modules() if hasattr(layer, "index_topk")), default=keys)
        return int(min(window, queries) + min(max(keys - queries, 0), limit))
    return keys


def _attend_bloom(layer: Any, hidden_states: Tensor, residual: Tensor, *_: Any, **__: Any) -> tuple[Tensor, None]:
    query, key, value = layer._reshape(layer.query_key_value(hidden_states))
    out = layer.dense(run_attention(query, key, value, key.shape[-2]).flatten(2))
    return residual + F.dropout(out, layer.hidden_dropout, layer.training), None


def _attend_mpt(layer: Any, hidden_states: Tensor, *_: Any, **__: Any) -> tuple[Tensor, None]:
    fused = layer.Wqkv(hidden_states)
    if layer.clip_qkv:
        fused = fused.clamp(-layer.clip_qkv, layer.clip_qkv)
    query, key, value = fused.unflatten(-1, (3, layer.n_heads, -1)).permute(2, 0, 3, 1, 4).unbind()
    return layer.out_proj(run_attention(query, key, value, key.shape[-2]).flatten(2)), None


def _attend_gpt_neo(layer: Any, query: Tensor, key: Tensor, value: Tensor, *_: Any) -> tuple[Tensor, None]:
    keys = layer.config.window_size if layer.attention_type == "local" else key.shape[-2]
    return run_attention(query, key, value, keys).transpose(1, 2), None


def _select_keys(layer: Any, hidden_states: Tensor, q_resid: Tensor, *_: Any, **__: Any) -> Tensor:
    """The indexer of DeepSeek's sparse attention: every head scores every key, and only the best keys' indices stay."""
    batch, length = hidden_states.shape[:2]
    with torch.no_grad():
        inputs = layer.wq_b(q_resid), layer.k_norm(layer.wk(hidden_states)), layer.weights_proj(hidden_states)
        multiply_adds = batch * length**2 * layer.n_heads * (layer.head_dim + 1)
        return run_kernel(inputs, (batch, length, min(layer.index_topk, length)), multiply_adds).int()


#: Stand-ins by the name of a function in a model's file.
FUNCTIONS: dict[str, Callable[..., Any]] = {
    "eager_attention_forward": attend,
    "build_attention_mask_from_topk": _make_sparse_mask,
}
#: Stand-ins by (class, method) for the layers that do not use ``AttentionInterface``.
METHODS: dict[tuple[str, str], Callable[..., Any]] = {
    ("BloomAttention", "forward"): _attend_bloom,
    ("MptAttention", "forward"): _attend_mpt,
    ("GPTNeoSelfAttention", "_attn"): _attend_gpt_neo,
    ("DeepseekV32Indexer", "forward"): _select_keys,
    ("GlmMoeDsaIndexer", "forward"): _select_keys,
}
