"""The meaning of ``workload.split`` under ``trace_layouts: false``, which knows only some layers of transformers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from simdist._src.models.module_adapter.fused_weights import SplitLayout, SplitSetting, to_layout

#: Names that transformers gives to fused projections of q, k and v.
_QKV_LAYERS = ("query_key_value", "c_attn", "qkv_proj", "Wqkv")


def assume_split(module: nn.Module, name: str, setting: SplitSetting) -> SplitLayout:
    """Return the explicit layout for the parameter ``name``: consecutive slices, unless its layer's layout is known."""
    shape, path = module.get_parameter(name).shape, name.split(".")
    layers = [module.get_submodule(".".join(path[:depth])) for depth in range(len(path))]
    configs = [layer.config for layer in layers if hasattr(getattr(layer, "config", None), "model_type")]
    layout = to_layout(setting)
    dim = _output_dim(layers[-1], path[-1], bool(configs)) if layout.dim is None else layout.dim
    if (
        configs
        and layout is not setting
        and shape[1:]
        and (known := _known_sizes(layers, path, configs[-1], shape[dim]))
    ):
        groups = shape[dim] // sum(known)
        if layout.count == len(known) or layout.sizes == tuple(groups * size for size in known):
            return SplitLayout(sizes=known, dim=dim, interleaved=True)
    return layout.model_copy(update={"dim": dim})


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
