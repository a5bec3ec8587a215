"""Plain versions of the helpers that models import from ``flash_attn`` along with its attention."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor


def index_first_axis(x: Tensor, indices: Tensor) -> Tensor:
    """Return the rows ``indices`` of ``x``."""
    return x[indices]


def unpad_input(hidden_states: Tensor, attention_mask: Tensor) -> tuple[Tensor, Tensor, Tensor, int, Tensor]:
    """Pack [batch, length, ...]. Return the tokens, their indices, and the cumulative, largest and single lengths."""
    lengths = attention_mask.sum(-1, dtype=torch.int32)
    indices = attention_mask.flatten().nonzero().flatten()
    bounds = F.pad(lengths.cumsum(0, dtype=torch.int32), (1, 0))
    return hidden_states.flatten(0, 1)[indices], indices, bounds, int(lengths.max()), lengths


def pad_input(hidden_states: Tensor, indices: Tensor, batch: int, seqlen: int) -> Tensor:
    """Undo :func:`unpad_input`, with zeros as padding."""
    padded = hidden_states.new_zeros((batch * seqlen, *hidden_states.shape[1:]))
    padded[indices] = hidden_states
    return padded.view(batch, seqlen, *hidden_states.shape[1:])


def apply_rotary_emb(
    x: Tensor, cos: Tensor, sin: Tensor, interleaved: bool = False, inplace: bool = False, seqlen_offsets: int = 0
) -> Tensor:
    """Rotate the first 2 r features of ``x`` [batch, length, heads, d] by the angles of ``cos`` [positions, r]."""
    cos, sin = (table[seqlen_offsets : seqlen_offsets + x.shape[1], None] for table in (cos, sin))
    width = 2 * cos.shape[-1]
    first, second = (x[..., :width:2], x[..., 1:width:2]) if interleaved else x[..., :width].chunk(2, -1)
    rotated = torch.stack([first * cos - second * sin, first * sin + second * cos], -1 if interleaved else -2)
    out = torch.cat([rotated.flatten(-2).to(x.dtype), x[..., width:]], -1)
    return x.copy_(out) if inplace else out


def layer_norm_fn(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    residual: Tensor | None = None,
    *,
    eps: float = 1e-6,
    dropout_p: float = 0.0,
    prenorm: bool = False,
    residual_in_fp32: bool = False,
    is_rms_norm: bool = False,
    return_dropout_mask: bool = False,
) -> Any:
    """Normalize ``dropout(x) + residual`` over its last dim. With ``prenorm``, also return that sum."""
    total, mask = torch.native_dropout(x, dropout_p, True) if dropout_p else (x, None)
    if residual is not None:
        total = total + residual
    normalize: Any = F.rms_norm if is_rms_norm else F.layer_norm
    with torch.autocast("cpu", enabled=False):
        out = normalize(total, total.shape[-1:], weight.to(total.dtype), eps=eps)
    results = [(out if bias is None else out + bias).to(x.dtype)]
    if prenorm:
        results.append(total.float() if residual_in_fp32 else total)
    if return_dropout_mask:
        results += [mask, None]
    return tuple(results) if len(results) > 1 else results[0]
