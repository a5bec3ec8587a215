"""Runs that were stored without traced layouts keep the parts that their release assumed for ``workload.split``."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from simdist._src.models.module_adapter.fused_weights import SplitLayout
from simdist._src.models.module_adapter.untraced_splits import assume_split


class Conv1D(nn.Module):
    """Has the name and the attribute by which GPT-2's layer is recognized."""

    nf = 1


def assume(path, shape, setting, model_type="llama", kind=nn.Module, **attributes):
    """Return the layout of a parameter of a model with four heads of size 4. Its layers have ``attributes``."""
    *layers, key = path.split(".")
    model = layer = nn.Module()
    if model_type:
        model.config = SimpleNamespace(model_type=model_type, num_attention_heads=4, hidden_size=16)
    for name in layers:
        layer.add_module(name, layer := kind())
        vars(layer).update(attributes)
    layer.register_parameter(key, nn.Parameter(torch.empty(shape)))
    if key == "gate_up_proj":
        layer.down_proj = nn.Parameter(torch.empty(4, 16, 3) if shape[1] == 6 else torch.empty(4, 3, 16))
    return assume_split(model, path, setting)


@pytest.mark.parametrize(
    ("path", "shape", "options", "sizes", "dim"),
    [
        ("qkv_proj.weight", (32, 16), {}, (16, 8, 8), 0),
        ("qkv_proj.weight", (48, 16), {"model_type": "codegen"}, (4, 4, 4), 0),
        ("qkv_proj.weight", (48, 16), {"model_type": "minimax"}, (4, 4, 4), 0),
        ("query_key_value.weight", (32, 16), {}, (8, 4, 4), 0),
        ("c_attn.weight", (16, 24), {"kind": Conv1D}, (16, 4, 4), 1),
        ("net.in_proj_qkv.weight", (24, 16), {"key_dim": 4, "value_dim": 16}, (4, 4, 16), 0),
        ("experts.gate_up_proj", (4, 16, 6), {"is_concatenated": False}, (1, 1), 2),
    ],
)
def test_a_known_layer_repeats_its_sizes_for_a_count_or_the_total_sizes(path, shape, options, sizes, dim):
    expected = SplitLayout(sizes=sizes, dim=dim, interleaved=True)
    totals = tuple(size * shape[dim] // sum(sizes) for size in sizes)
    assert assume(path, shape, len(sizes), **options) == assume(path, shape, totals, **options) == expected
    assert assume(path, shape, 4, **options) == SplitLayout(count=4, dim=dim)
    explicit = SplitLayout(count=len(sizes), dim=dim)
    assert assume(path, shape, explicit, **options) == explicit


@pytest.mark.parametrize(
    ("path", "shape", "options", "dim"),
    [
        ("qkv_proj.weight", (48, 16), {"model_type": None}, 0),
        ("qkv_proj.bias", (48,), {}, 0),
        ("qkv_proj.weight", (30, 16), {}, 0),
        ("qkv_proj.weight", (16, 16), {}, 0),
        ("other.weight", (48, 16), {}, 0),
        ("weight", (48, 16), {}, 0),
        ("experts.gate_up_proj", (4, 6, 16), {}, 1),
        ("experts.gate_up_proj", (4, 6, 16), {"model_type": None}, 0),
        ("input_linear.weight", (4, 6, 16), {"output_size": 6}, 1),
    ],
)
def test_any_other_weight_has_consecutive_slices(path, shape, options, dim):
    assert assume(path, shape, 3, **options) == SplitLayout(count=3, dim=dim)
