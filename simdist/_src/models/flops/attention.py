"""FLOP formulas for fused attention kernels.

Let ``d`` be the head size of queries and keys, and ``d_v`` that of values. For each query-key pair in each head, the
score takes ``d`` multiply-adds and the weighted value ``d_v``. By convention, pairs excluded by a causal or block mask
are counted too. With grouped-query attention, each query head costs as much as with its own key head.

The backward pass computes the required gradients of the values (``d_v``), scores (``d_v``), queries (``d``) and keys
(``d``), up to twice the forward cost. Fused kernels also recompute the scores. That matmul is excluded from model FLOPs
(as in PaLM's MFU, arXiv 2204.02311, appendix B), so fused and unfused attention cost the same. ``RECOMPUTE_FORMULAS``
holds its formulas for counting hardware FLOPs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor

from simdist._src.worker.counting.operation import Formula, Operation, multiply_adds, shape_numel

#: Returns the number of query-key pairs over all heads and sequences.
_Pairs = Callable[[Operation], int]


def _query_and_key(op: Operation) -> tuple[Tensor, Tensor]:
    return op.arguments["query"], op.arguments["key"]


def _heads_first(op: Operation) -> int:
    """Count query-key pairs for the layout [..., heads, length, head_dim]."""
    q, k = _query_and_key(op)
    return shape_numel(q.shape[:-1]) * k.shape[-2]


def _heads_last(op: Operation) -> int:
    """Count query-key pairs for [batch, length, heads, head_dim] or packed sequences [1, tokens, heads, head_dim].

    On the meta device the sequence boundaries are unreadable, so all key sequences are assumed to have maximum length.
    """
    q, k = _query_and_key(op)
    ends_q = _first_argument(op, "cum_seq_q", "cu_seqlens_q", "cu_seq_q")
    ends_k = _first_argument(op, "cum_seq_k", "cu_seqlens_k", "cu_seq_k")
    if ends_q is None:
        return shape_numel(q.shape[:-1]) * k.shape[-3]
    if ends_q.is_meta:
        return shape_numel(q.shape[:-1]) * int(_first_argument(op, "max_k", "max_seqlen_k"))
    lengths = ends_q.diff(), (ends_q if ends_k is None else ends_k).diff()
    return q.shape[-2] * int((lengths[0] * lengths[1]).sum())


def _cudnn_pairs(op: Operation) -> int:
    """Count query-key pairs for cuDNN, which takes either [batch, heads, length, head_dim] or packed sequences."""
    return _heads_first(op) if _first_argument(op, "cum_seq_q") is None else _heads_last(op)


def _first_argument(op: Operation, *names: str) -> Any:
    """Return the first of the named arguments that is not None, or None."""
    return next((op.arguments[name] for name in names if op.arguments.get(name) is not None), None)


def _forward(op: Operation, pairs: _Pairs) -> float:
    q, v = op.arguments["query"], op.arguments["value"]
    return multiply_adds(pairs(op) * (q.shape[-1] + v.shape[-1]), q)


def _backward(op: Operation, pairs: _Pairs) -> float:
    q, v = op.arguments["query"], op.arguments["value"]
    # Memory-efficient kernels take a mask (q, k, v, bias); for the others, only the autograd node has this information.
    mask = op.arguments.get("grad_input_mask") or (True, True, True, False)
    needs_q, needs_k, needs_v = (mask[index] and op.is_grad_needed(index) for index in range(3))
    scores = needs_q or needs_k or bool(mask[3]) or bool(op.arguments.get("bias_requires_grad"))
    return multiply_adds(pairs(op) * (v.shape[-1] * (needs_v + scores) + q.shape[-1] * (needs_q + needs_k)), q)


def _scores(op: Operation, pairs: _Pairs) -> float:
    return multiply_adds(pairs(op) * op.arguments["query"].shape[-1], op.arguments["query"])


def attention_flops(query: Tensor, key: Tensor, value: Tensor) -> float:
    """Return the forward FLOPs of attention over [..., heads, length, head_dim]. Backward takes twice as many."""
    return _forward(Operation({"query": query, "key": key, "value": value}, None), _heads_first)


def _fast_path(op: Operation) -> float:
    """Return the FLOPs of the fused inference path of ``nn.TransformerEncoderLayer`` or ``nn.MultiheadAttention``."""
    given: dict[str, Any] = dict(op.arguments)
    q = given["query"] if "query" in given else given["src"]
    k = given.get("key", q)
    batch, length, width = q.shape
    weight_names = ("qkv_weight", "proj_weight", "ffn_weight_1", "ffn_weight_2")
    weights = sum(given[name].numel() for name in weight_names if name in given)
    return multiply_adds(batch * length * (weights + 2 * k.shape[1] * width), q)


_DENSE = (
    "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_flash_attention_for_cpu",
    "_scaled_dot_product_efficient_attention",
    "_scaled_dot_product_cudnn_attention",
    "_scaled_dot_product_fused_attention_overrideable",
)

_BACKWARD_PAIRS: dict[str, _Pairs] = {
    **{f"{name}_backward": _heads_first for name in _DENSE},
    "_flash_attention_backward": _heads_last,
    "_efficient_attention_backward": _heads_last,
    "torch_attn::_varlen_attn_backward": _heads_last,
    "_cudnn_attention_backward": _cudnn_pairs,
}
ATTENTION_FORMULAS: dict[str, Formula] = {
    **{name: partial(_forward, pairs=_heads_first) for name in _DENSE},
    **{name: partial(_backward, pairs=pairs) for name, pairs in _BACKWARD_PAIRS.items()},
    "_scaled_dot_product_attention_math_for_mps": partial(_forward, pairs=_heads_first),
    **dict.fromkeys(
        (
            "_flash_attention_forward",
            "_flash_attention_forward_no_dropout_inplace",
            "_efficient_attention_forward",
            "torch_attn::_varlen_attn",
            "torch_attn::_varlen_attn_out",
        ),
        partial(_forward, pairs=_heads_last),
    ),
    "_cudnn_attention_forward": partial(_forward, pairs=_cudnn_pairs),
    **dict.fromkeys(("_native_multi_head_attention", "_transformer_encoder_layer_fwd"), _fast_path),
}

#: FLOPs of recomputing the scores in the backward pass of a fused kernel.
RECOMPUTE_FORMULAS: dict[str, Formula] = {
    name: partial(_scores, pairs=pairs) for name, pairs in _BACKWARD_PAIRS.items()
}
