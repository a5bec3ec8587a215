"""Location of the separate matrices in a fused weight, such as q, k and v in one attention projection."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

import torch
from pydantic import Field
from torch import Tensor, nn

from simdist.errors import InputError
from simdist.settings import NonNegativeInt, PositiveInt, Settings

Sizes: TypeAlias = Annotated[tuple[PositiveInt, ...], Field(min_length=1)]


class SplitLayout(Settings):
    """The explicit layout of a fused weight, for ``workload.split``.

    Attributes:
        sizes: Number of output features of each matrix.
        dim: The dimension that holds the output features. If null, that of the layer's type.
        interleaved: Whether ``sizes`` repeats along the dimension, for example once per attention head.
    """

    sizes: Sizes
    dim: NonNegativeInt | None = None
    interleaved: bool = False


#: How to split a fused weight: a number of matrices, their sizes, or an explicit layout.
SplitSetting: TypeAlias = PositiveInt | Sizes | SplitLayout

#: Names that transformers gives to fused projections of q, k and v.
_QKV_LAYERS = ("query_key_value", "c_attn", "qkv_proj", "Wqkv")


class Fusion(NamedTuple):
    """The layout of matrices fused along ``dim``: ``groups`` repetitions of slices with the given ``sizes``."""

    dim: int
    sizes: tuple[int, ...]
    groups: int = 1

    def split(self, fused: Tensor) -> list[Tensor]:
        """Return the separate matrices, each contiguous."""
        slices = fused.unflatten(self.dim, (self.groups, -1)).split_with_sizes(self.sizes, self.dim + 1)
        return [x.flatten(self.dim, self.dim + 1).contiguous() for x in slices]

    def join(self, matrices: Sequence[Tensor], shape: Sequence[int]) -> Tensor:
        """Invert :meth:`split` for a fused tensor of ``shape``. The matrices may have been flattened."""
        before, after = shape[: self.dim], shape[self.dim + 1 :]
        slices = [x.reshape(*before, self.groups, n, *after) for x, n in zip(matrices, self.sizes, strict=True)]
        return torch.cat(slices, self.dim + 1).reshape(shape)


def resolve_fusion(module: nn.Module, name: str, setting: SplitSetting) -> Fusion:
    """Return the layout that a value of ``workload.split`` describes for the parameter ``name``.

    A number means equal slices, except in the attention and expert layers of transformers, whose layouts are known.

    Raises:
        InputError: If the setting does not fit the parameter's shape.
    """
    shape, path = tuple(module.get_parameter(name).shape), name.split(".")
    layers = [module.get_submodule(".".join(path[:depth])) for depth in range(len(path))]
    configs = [layer.config for layer in layers if hasattr(getattr(layer, "config", None), "model_type")]
    layout = setting if isinstance(setting, SplitLayout) else None
    dim = layout.dim if layout and layout.dim is not None else _output_dim(layers[-1], path[-1], bool(configs))
    shown = layout.model_dump() if layout else setting if isinstance(setting, int) else list(setting)
    got = f"workload.split: got {shown} for {name!r} of shape {shape}"
    if len(shape) < max(2, dim + 1):
        raise InputError(f"{got}; expected a parameter with at least {max(2, dim + 1)} dimensions")
    length = shape[dim]
    if isinstance(setting, int):
        if setting == 3 and configs and len(path) > 1 and (qkv := _qkv_sizes(path[-2], configs[-1], length)):
            return Fusion(dim, qkv, length // sum(qkv))
        if length % setting:
            raise InputError(f"{got}; expected a divisor of {length} (dimension {dim}), or a list of sizes")
        if setting == 2 and not getattr(layers[-1], "is_concatenated", True):  # GPT-OSS alternates gate and up
            return Fusion(dim, (1, 1), length // 2)
        return Fusion(dim, (length // setting,) * setting)
    sizes = setting.sizes if isinstance(setting, SplitLayout) else setting
    groups, rest = divmod(length, sum(sizes))
    interleaved = layout is not None and layout.interleaved
    if rest or (groups > 1 and not interleaved):
        total = f"a divisor of {length}" if interleaved else length
        raise InputError(f"{got}; expected sizes that add up to {total} (dimension {dim})")
    return Fusion(dim, tuple(sizes), groups)


def _output_dim(layer: nn.Module, key: str, in_transformers: bool) -> int:
    """Return the dimension of the layer's parameter ``key`` that holds its output features."""
    if any(kind.__name__ == "Conv1D" for kind in type(layer).__mro__) and hasattr(layer, "nf"):
        return 1  # GPT-2's linear layer stores (in, out)
    weight = layer.get_parameter(key)
    if in_transformers and key == "gate_up_proj" and weight.ndim == 3:
        # Experts are (E, 2 I, H) with down_proj (E, H, I), or (E, H, 2 I) with down_proj (E, I, H).
        return 1 if weight.shape[1] == 2 * layer.get_parameter("down_proj").shape[2] else 2
    return 0


def _qkv_sizes(layer: str, config: Any, length: int) -> tuple[int, int, int] | None:
    """Return the sizes of q, k and v within one repetition of a transformers layer, or None for other layers.

    Args:
        layer: The layer's attribute name.
        length: Its number of output features, (heads + 2 * key-value heads) * head size.
    """
    heads = getattr(config, "num_attention_heads", None)
    if layer not in _QKV_LAYERS or not heads:
        return None
    head = getattr(config, "head_dim", None) or config.hidden_size // heads
    kv_heads, rest = divmod(length - heads * head, 2 * head)
    if rest or kv_heads < 1:
        return None
    groups = 1
    if layer == "query_key_value" or config.model_type in ("gpt_bigcode", "minimax"):
        groups = kv_heads  # each key-value head follows its own queries
    elif config.model_type == "codegen":
        groups = 4  # its attention always has four tensor-parallel partitions
    return heads * head // groups, kv_heads * head // groups, kv_heads * head // groups
