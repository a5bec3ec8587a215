"""The attention functions of FlashAttention 2 and 3, and of ``torch.nn.attention.varlen``.

Arguments have the packages' names and order. Tensors are [batch, length, heads, d], or [tokens, heads, d] for packed
sequences. Masks are aligned at the last query and key.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import partial
from inspect import Parameter, Signature
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.kernels.attention import run_fused
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.operator_counter import hide_traffic
from simdist._src.extras.launcher.shapes.placeholders import get_value
from simdist._src.models.flops.stand_ins import AttendedKeys, count_keys

_UNKNOWN_LENGTHS_NOTE = "the lengths of packed sequences are placeholders, so attention is counted for the longest"
_LENGTHS = ("cu_seqlens_q", "cu_seqlens_k", "max_seqlen_q", "max_seqlen_k")
_MASK = {"softmax_scale": None, "causal": False}
#: The optional arguments and their defaults, by version.
_OPTIONS: dict[int, dict[str, Any]] = {
    2: {"dropout_p": 0.0, **_MASK, "window_size": (-1, -1), "softcap": 0.0, "alibi_slopes": None}
    | {"deterministic": False, "return_attn_probs": False, "block_table": None},
    3: {**_MASK, **dict.fromkeys(("qv", "q_descale", "k_descale", "v_descale")), "window_size": (-1, -1)}
    | {"attention_chunk": 0, "softcap": 0.0, "num_splits": 1, "pack_gqa": None, "deterministic": False}
    | {"sm_margin": 0, "return_attn_probs": False},
}
#: These only select among kernels with the same result.
_TUNING = ("deterministic", "num_splits", "pack_gqa", "sm_margin")


@dataclass
class _Call:
    """The arguments that have a stand-in."""

    q: Tensor
    k: Tensor
    v: Tensor
    cu_seqlens_q: Tensor | None = None
    cu_seqlens_k: Tensor | None = None
    max_seqlen_q: int = 0
    max_seqlen_k: int = 0
    softmax_scale: float | None = None
    window_size: Sequence[int] = (-1, -1)
    causal: bool = False
    dropout_p: float = 0.0
    softcap: float = 0.0
    alibi_slopes: Tensor | None = None

    @property
    def reach(self) -> tuple[float, float]:
        """The number of earlier and of later keys that a query attends to."""
        left, right = (math.inf if size < 0 else int(size) for size in self.window_size)
        return left, 0 if self.causal else right

    @hide_traffic()
    def run(self, context: RankContext, version: int = 2) -> tuple[Tensor, Tensor]:
        """Return the output, and the logsumexp [batch, heads, length] or [heads, tokens]."""
        is_packed = self.cu_seqlens_q is not None
        self._check_inputs(3 if is_packed else 4)
        q, k, v = ((x[None] if is_packed else x).transpose(1, 2) for x in (self.q, self.k, self.v))
        with context.meter.pause():
            queries = _list_spans(context, self.cu_seqlens_q, q.shape[2], self.max_seqlen_q)
            keys = _list_spans(context, self.cu_seqlens_k, k.shape[2], self.max_seqlen_k)
            spans = list(zip(queries, keys, strict=False))
            attended = self._count_keys(spans, q.shape[2])
        compute = partial(self._compute, q, k, v, spans)
        out, lse = run_fused(context, (q, k, v), attended, compute, statistics=1, tuned=version == 3)
        out = out.transpose(1, 2).contiguous()
        return (out.squeeze(0), lse.squeeze(0)) if is_packed else (out, lse)

    def _check_inputs(self, dims: int) -> None:
        q, k, v = shapes = [tuple(x.shape) for x in (self.q, self.k, self.v)]
        if {len(q), len(k)} != {dims} or k[:-1] != v[:-1] or q[-1] != k[-1] or q[-2] % k[-2]:
            layout = "[tokens, heads, d]" if dims == 3 else "[batch, length, heads, d]"
            raise ProgramError(f"flash attention: got q, k and v of shapes {shapes}; expected matching {layout}")

    def _count_keys(self, spans: list[tuple[slice, slice]], length: int) -> AttendedKeys:
        left, right = self.reach
        counted = executed = 0.0
        for rows, columns in spans:
            queries = rows.stop - rows.start
            keys = columns.stop - columns.start
            if queries and keys:
                attended = count_keys(queries, keys, int(min(left + right + 1, keys)), causal=right == 0)
                counted += queries * attended.counted
                executed += queries * attended.executed
        return AttendedKeys(counted / max(length, 1), executed / max(length, 1))

    def _compute(self, q: Tensor, k: Tensor, v: Tensor, spans: list[tuple[slice, slice]]) -> tuple[Tensor, Tensor]:
        k, v = (x.float().repeat_interleave(q.shape[1] // x.shape[1], 1) for x in (k, v))
        out = q.new_zeros((*q.shape[:-1], v.shape[-1]))
        lse = k.new_zeros(q.shape[:-1])
        with torch.autocast("cpu", enabled=False):
            for sequence, (rows, columns) in enumerate(spans):
                scores = self._score(q[:, :, rows].float(), k[:, :, columns], sequence)
                weights = torch.ops.aten._safe_softmax(scores, -1)  # a query without keys gets zeros
                out[:, :, rows] = F.dropout(weights, self.dropout_p) @ v[:, :, columns]
                lse[:, :, rows] = scores.detach().logsumexp(-1)
        return out, lse

    def _score(self, q: Tensor, k: Tensor, sequence: int) -> Tensor:
        scores: Tensor = q @ k.mT * (q.shape[-1] ** -0.5 if self.softmax_scale is None else self.softmax_scale)
        if self.softcap > 0:
            scores = self.softcap * (scores / self.softcap).tanh()
        queries, keys = scores.shape[-2:]
        distance = torch.arange(keys - queries, keys)[:, None] - torch.arange(keys)
        if (slopes := self.alibi_slopes) is not None:
            if slopes.ndim == 2 and self.cu_seqlens_q is not None:
                slopes = slopes[sequence]
            scores = scores - slopes[..., None, None] * distance.abs()
        left, right = self.reach
        return scores.masked_fill((distance > left) | (distance < -right), -math.inf)


def _list_spans(context: RankContext, bounds: Tensor | None, tokens: int, longest: int) -> list[slice]:
    """Return the tokens of each sequence, given their cumulative lengths."""
    if bounds is None:
        return [slice(0, tokens)]
    if get_value(bounds) is None:
        ends = bounds.clamp(max=tokens).tolist()
    else:
        context.notes.setdefault(_UNKNOWN_LENGTHS_NOTE)
        ends = [*range(0, tokens, int(longest) or tokens), tokens]
    return [slice(start, stop) for start, stop in pairwise(ends)]


def build_flash_functions(context: RankContext, version: int) -> dict[str, Callable[..., Any]]:
    """Return the training functions of FlashAttention 2 or 3 by name."""
    required = {
        "flash_attn_func": ("q", "k", "v"),
        "flash_attn_kvpacked_func": ("q", "kv"),
        "flash_attn_qkvpacked_func": ("qkv",),
        "flash_attn_varlen_func": ("q", "k", "v", *_LENGTHS),
        "flash_attn_varlen_kvpacked_func": ("q", "kv", *_LENGTHS),
        "flash_attn_varlen_qkvpacked_func": ("qkv", "cu_seqlens", "max_seqlen"),
    }
    return {name: _build_function(context, version, name, names) for name, names in required.items()}


def _build_function(context: RankContext, version: int, name: str, required: Sequence[str]) -> Callable[..., Any]:
    defaults: dict[str, Any] = dict.fromkeys(required, Parameter.empty)
    if version == 3 and "varlen" in name:
        defaults |= dict.fromkeys(("seqused_q", "seqused_k"))
    defaults |= _OPTIONS[version]
    signature = Signature([Parameter(key, Parameter.POSITIONAL_OR_KEYWORD, default=x) for key, x in defaults.items()])

    def attend(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        for packed in {"qkv", "kv"} & given.keys():
            given.update(zip(packed, given.pop(packed).unbind(-3), strict=True))
        for shared in {"cu_seqlens", "max_seqlen"} & given.keys():
            given.update(dict.fromkeys((f"{shared}_q", f"{shared}_k"), given.pop(shared)))
        returns_lse = given.pop("return_attn_probs", False)
        call = _Call(**{field.name: given.pop(field.name) for field in fields(_Call) if field.name in given})
        _reject_options(name, given)
        out, lse = call.run(context, version)
        if not returns_lse:
            return out
        return (out, lse, None) if version == 2 else (out, lse)

    attend.__name__ = name
    vars(attend)["__signature__"] = signature  # transformers passes only the options that it finds there
    return attend


def _reject_options(function: str, options: dict[str, Any]) -> None:
    for name, value in options.items():
        if name not in _TUNING and (isinstance(value, Tensor) or value):
            raise ProgramError(f"{function}: got {name}, which simdist's stand-in lacks; expected its default")


def attend_packed(
    context: RankContext,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    cu_seq_q: Tensor,
    cu_seq_k: Tensor,
    max_q: int,
    max_k: int,
    *,
    return_aux: Any = None,
    scale: float | None = None,
    window_size: Sequence[int] = (-1, -1),
    enable_gqa: bool = False,
    **options: Any,
) -> Any:
    """Stand in for torch's ``varlen_attn``."""
    _reject_options("varlen_attn", options)
    if query.shape[1] != key.shape[1] and not enable_gqa:
        raise ProgramError(f"varlen_attn: got {query.shape[1]} and {key.shape[1]} heads; expected enable_gqa=True")
    out, lse = _Call(query, key, value, cu_seq_q, cu_seq_k, max_q, max_k, scale, window_size).run(context)
    return (out, lse) if return_aux is not None and return_aux.lse else out
