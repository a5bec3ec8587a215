"""Stand-ins for the state-space and linear-attention layers of transformers, whose reference code loops over tokens.

Each is one kernel that saves its inputs and recomputes the states in the backward pass. As elsewhere, only matrix and
vector products count. Training keeps no state between batches, so the final state is None where the caller allows it.
Arguments have the names that transformers uses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from simdist._src.models.flops.stand_ins import run_kernel


def _convolve(hidden_states: Tensor, weight: Tensor, bias: Tensor | None = None, *_: Any, **__: Any) -> Tensor:
    """Depthwise causal convolution of [batch, channels, length] with [channels, width], and its activation."""
    return run_kernel((hidden_states, weight, bias), hidden_states.shape, hidden_states.numel() * weight.shape[-1])


def _scan_mamba(x: Tensor, dt: Tensor, decay: Tensor, *others: Any, **options: Any) -> Any:
    """Selective scan (arXiv 2312.00752) of [batch, channels, length]: each output is an inner product with a state."""
    out = run_kernel((x, dt, decay, *others, *options.values()), x.shape, x.numel() * decay.shape[-1])
    return (out, None) if options.get("return_last_state") else out


def _scan_mamba2(x: Tensor, dt: Tensor, decay: Tensor, b: Tensor, c: Tensor, chunk_size: int, **options: Any) -> Any:
    """Chunked scan (arXiv 2405.21060) of [batch, length, heads, d], whose heads share the scores of their group."""
    chunk, state = min(chunk_size, x.shape[1]), b.shape[-1]
    multiply_adds = b.numel() * chunk + x.numel() * (chunk + 2 * state)
    out = run_kernel((x, dt, decay, b, c, *options.values()), x.shape, multiply_adds)
    return (out, None) if options.get("return_final_states") else out


def _count_linear_attention(key: Tensor, value: Tensor, chunk: int) -> int:
    """Return the multiply-adds of attention within chunks, plus one read and one update of the state per token."""
    d, d_v = key.shape[-1], value.shape[-1]
    return value.shape[:-1].numel() * (chunk * (d + d_v) + 2 * d * d_v)


def _scan_delta_rule(
    query: Tensor, key: Tensor, value: Tensor, g: Tensor, beta: Tensor, chunk_size: int = 64, **options: Any
) -> tuple[Tensor, None]:
    """Gated delta rule (arXiv 2412.06464) of [batch, length, heads, d].

    It adds to linear attention the keys' scores with each other, two triangular solves and a second read of the state.
    """
    chunk, d, d_v = min(chunk_size, key.shape[1]), key.shape[-1], value.shape[-1]
    correction = value.shape[:-1].numel() * (chunk * d + chunk * (d + d_v) / 2 + d * d_v)
    multiply_adds = _count_linear_attention(key, value, chunk) + correction
    return run_kernel((query, key, value, g, beta, *options.values()), value.shape, multiply_adds), None


def _scan_lightning(layer: Any, hidden_states: Tensor, *_: Any, **__: Any) -> tuple[Tensor, None]:
    """MiniMax's linear attention layer (arXiv 2501.08313)."""
    fused = layer.act_fn(layer.qkv_proj(hidden_states)).unflatten(-1, (layer.num_attention_heads, -1))
    _query, key, value = fused.chunk(3, -1)
    out = run_kernel((fused,), value.shape, _count_linear_attention(key, value, min(layer.block_size, key.shape[1])))
    return layer.out_proj(layer.norm(out.flatten(2)) * layer.output_gate(hidden_states).sigmoid()), None


def _scan_mlstm(layer: Any, query: Tensor, key: Tensor, value: Tensor, **gates: Any) -> tuple[Tensor, Any]:
    """Matrix memory of xLSTM (arXiv 2405.04517) over [batch, heads, length, d]."""
    batch, heads, length, d = key.shape
    multiply_adds = _count_linear_attention(key, value, min(layer.config.chunk_size, length))
    state = tuple(key.new_zeros(batch, heads, *shape) for shape in ((d, value.shape[-1]), (d,), (1,)))
    return run_kernel((query, key, value, gates["igate"], gates["fgate"]), value.shape, multiply_adds), state


def _scan_rwkv(decay: Tensor, first: Tensor, key: Tensor, value: Tensor, **_: Any) -> tuple[Tensor, None]:
    """Elementwise recurrence of RWKV (arXiv 2305.13048)."""
    return run_kernel((value, key, decay, first), value.shape, 0), None


def _scan_rglru(layer: Any, hidden_states: Tensor, recurrent_gate: Tensor, *_: Any, **__: Any) -> tuple[Tensor, None]:
    """Elementwise recurrence of RecurrentGemma (arXiv 2402.19427)."""
    return run_kernel((hidden_states, recurrent_gate), hidden_states.shape, 0), None


#: Stand-ins by the name of a function in a model's file. Hybrid models use the same names.
FUNCTIONS: dict[str, Callable[..., Any]] = {
    "causal_conv1d_fn": _convolve,
    "mamba_selective_scan": _scan_mamba,
    "mamba2_chunk_scan": _scan_mamba2,
    "torch_chunk_gated_delta_rule": _scan_delta_rule,
    "chunk_kimi_delta_attention": _scan_delta_rule,
    "rwkv_linear_attention": _scan_rwkv,
    # These fuse a whole layer. If they return None, the layer calls the functions above.
    **dict.fromkeys(("mamba_inner_fn", "mamba2_split_conv1d_scan_combined"), lambda *_, **__: None),
}
#: Stand-ins by (class, method).
METHODS: dict[tuple[str, str], Callable[..., Any]] = {
    ("MiniMaxLightningAttention", "forward"): _scan_lightning,
    ("xLSTMBackend", "forward"): _scan_mlstm,
    ("RecurrentGemmaRglru", "_rnn_scan"): _scan_rglru,
}
