"""Location of the separate matrices in a fused weight, such as q, k and v in one attention projection."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

import torch
from pydantic import Field, model_validator
from torch import Tensor, nn
from typing_extensions import Self

from simdist.errors import InputError
from simdist.settings import NonNegativeInt, PositiveInt, Settings

Sizes: TypeAlias = Annotated[tuple[PositiveInt, ...], Field(min_length=1)]


class SplitLayout(Settings):
    """The explicit layout of a fused weight, for ``workload.split``.

    Attributes:
        sizes: Number of output features of each matrix.
        count: Number of equal consecutive slices, instead of ``sizes``.
        dim: The dimension that holds the output features. If null, that of the layer's type.
        interleaved: Whether ``sizes`` repeats along the dimension, for example once per attention head.
    """

    sizes: Sizes | None = None
    count: PositiveInt | None = None
    dim: NonNegativeInt | None = None
    interleaved: bool = False

    @model_validator(mode="after")
    def _check_sizes(self) -> Self:
        if (self.sizes is None) == (self.count is None) or (self.interleaved and self.sizes is None):
            raise ValueError(
                f"got {self.model_dump(exclude_defaults=True)}; expected either count, or sizes with an optional "
                "interleaved"
            )
        return self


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

    A number means equal consecutive slices, and a list consecutive slices of these sizes. The exceptions are the
    attention and expert layers of transformers, whose layouts are known. A :class:`SplitLayout` is taken literally.

    Raises:
        InputError: If the setting does not fit the parameter's shape.
    """
    shape, path = tuple(module.get_parameter(name).shape), name.split(".")
    layers = [module.get_submodule(".".join(path[:depth])) for depth in range(len(path))]
    configs = [layer.config for layer in layers if hasattr(getattr(layer, "config", None), "model_type")]
    if isinstance(setting, SplitLayout):
        layout, shown = setting, str(setting.model_dump(exclude_defaults=True))
    elif isinstance(setting, int):
        layout, shown = SplitLayout(count=setting), str(setting)
    else:
        layout, shown = SplitLayout(sizes=setting), str(list(setting))
    dim = _output_dim(layers[-1], path[-1], bool(configs)) if layout.dim is None else layout.dim
    got = f"workload.split: got {shown} for {name!r} of shape {shape}"
    if len(shape) < max(2, dim + 1):
        raise InputError(f"{got}; expected a parameter with at least {max(2, dim + 1)} dimensions")
    length = shape[dim]
    if configs and layout is not setting and (known := _known_sizes(layers, path, configs[-1], length)):
        groups = length // sum(known)
        if layout.count == len(known) or layout.sizes == tuple(groups * size for size in known):
            return Fusion(dim, known, groups)
    if layout.sizes is None:
        count = layout.count or 1
        if length % count:
            raise InputError(f"{got}; expected a divisor of {length} (dimension {dim}), or a list of sizes")
        return Fusion(dim, (length // count,) * count)
    groups, rest = divmod(length, sum(layout.sizes))
    if rest or (groups > 1 and not layout.interleaved):
        total = f"a divisor of {length}" if layout.interleaved else length
        raise InputError(f"{got}; expected sizes that add up to {total} (dimension {dim})")
    return Fusion(dim, layout.sizes, groups)


def _output_dim(layer: nn.Module, key: str, in_transformers: bool) -> int:
    """Return the dimension of the layer's parameter ``key`` that holds its output features."""
    if any(kind.__name__ == "Conv1D" for kind in type(layer).__mro__) and hasattr(layer, "nf"):
        return 1  # GPT-2's linear layer stores (in, out)
    weight = layer.get_parameter(key)
    if in_transformers and key == "gate_up_proj" and weight.ndim == 3:
        # Experts are (E, 2 I, H) with down_proj (E, H, I), or (E, H, 2 I) with down_proj (E, I, H).
        return 1 if weight.shape[1] == 2 * layer.get_parameter("down_proj").shape[2] else 2
    if in_transformers and weight.ndim == 3 and weight.shape[1] == getattr(layer, "output_size", None):
        return 1  # JetMoE's experts are (E, out, in)
    return 0


def _known_sizes(layers: Sequence[Any], path: Sequence[str], config: Any, length: int) -> tuple[int, ...] | None:
    """Return the sizes within one repetition of a fused weight of transformers, or None if they are not known.

    Args:
        layers: The modules from the root to the weight's layer.
        path: The components of the weight's name.
        length: Its number of output features.
    """
    if path[-1] == "gate_up_proj" and not getattr(layers[-1], "is_concatenated", True):
        return 1, 1  # GPT-OSS alternates gate and up
    if len(path) < 2:
        return None
    if path[-2] == "in_proj_qkv" and hasattr(layers[-2], "value_dim"):  # Gated DeltaNet, as in Qwen3.5
        return layers[-2].key_dim, layers[-2].key_dim, layers[-2].value_dim
    return _qkv_sizes(path[-2], config, length)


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
