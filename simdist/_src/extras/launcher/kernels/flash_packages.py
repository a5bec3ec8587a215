"""The modules from which scripts get FlashAttention, and plain versions of the helpers that models import with it.

The stand-ins lack key-value caches, float8 and ``attention_chunk``.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import varlen

from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.kernels.flash_attention import attend_packed, build_flash_functions
from simdist._src.extras.launcher.kernels.fused_layers import fuse_operators
from simdist._src.extras.launcher.kernels.importer import StandInDistribution, StandInFinder
from simdist._src.extras.launcher.rank.context import RankContext

#: The releases whose interfaces the stand-ins have.
_RELEASES = {2: "2.8.3", 3: "3.0.0"}
_HUB_NOTE = "layers ran in plain PyTorch instead of with kernels from the Hugging Face Hub, which may need less memory"
_HUB_REPOSITORY = re.compile(r"/flash-att(?:n|ention)-?([23]?)$")


def provide_flash_attention(context: RankContext, finder: StandInFinder) -> None:
    """Provide both versions as packages and through Hugging Face's ``kernels``, and replace torch's ``varlen_attn``."""
    versions = {
        version: {**build_flash_functions(context, version), "__version__": release, "__getattr__": _defer_failure}
        for version, release in _RELEASES.items()
    }
    padding = (index_first_axis, pad_input, unpad_input)
    normalize = fuse_operators(layer_norm_fn)
    finder.contents |= {
        **dict.fromkeys(("flash_attn", "flash_attn.flash_attn_interface"), versions[2]),
        **dict.fromkeys(("flash_attn_interface", "flash_attn_3", "flash_attn_3.flash_attn_interface"), versions[3]),
        **{f"flash_attn.{package}": {} for package in ("layers", "ops", "ops.triton")},
        "flash_attn.bert_padding": {function.__name__: function for function in padding},
        "flash_attn.layers.rotary": {"apply_rotary_emb": fuse_operators(apply_rotary_emb)},
        "flash_attn.ops.triton.layer_norm": {
            "layer_norm_fn": normalize,
            "rms_norm_fn": partial(normalize, is_rms_norm=True),
        },
    }
    vars(varlen)["varlen_attn"] = partial(attend_packed, context)
    finder.distributions += [
        StandInDistribution("flash_attn", _RELEASES[2], "flash_attn"),
        StandInDistribution("flash_attn_3", _RELEASES[3], "flash_attn_interface"),
    ]
    finder.patches["flash_attn"] = lambda module: importlib.import_module("flash_attn.flash_attn_interface")
    finder.patches["kernels"] = partial(_patch_hub, context, versions)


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


def _defer_failure(name: str) -> Callable[..., NoReturn]:
    """Return a function that has no stand-in. Libraries import such functions even if they only train."""
    if "flash_attn" not in name or name.endswith("interface"):
        raise AttributeError(name)

    def fail(*args: Any, **kwargs: Any) -> NoReturn:
        raise ProgramError(f"{name} needs a real CUDA device; only the flash_attn_*func functions have stand-ins")

    return fail


def _patch_hub(context: RankContext, versions: dict[int, dict[str, Any]], hub: Any) -> None:
    original = dict(vars(hub))

    def get_kernel(repo_id: str, *args: Any, **kwargs: Any) -> Any:
        if not (found := _HUB_REPOSITORY.search(repo_id)):
            return original["get_kernel"](repo_id, *args, **kwargs)
        module = ModuleType(repo_id)
        vars(module).update(versions[int(found[1] or 2)], flash_attn_interface=module)
        return module

    def has_kernel(repo_id: str, *args: Any, **kwargs: Any) -> bool:
        return bool(_HUB_REPOSITORY.search(repo_id) or original["has_kernel"](repo_id, *args, **kwargs))

    def kernelize(model: Any, **options: Any) -> Any:
        context.notes.setdefault(_HUB_NOTE)
        return model

    vars(hub).update(kernelize=kernelize, get_kernel=get_kernel, has_kernel=has_kernel)
