"""``workload.split`` separates the matrices that a fused weight holds, whatever its layout."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from simdist._src.models.module_adapter.layout import ParamLayout
from simdist._src.models.module_adapter.param_roles import infer_layouts
from simdist.errors import InputError
from simdist.workloads import ModuleWorkload
from tests.models.architectures import BLOCKS, EXPERTS, GPT2, LLAMA, MLP, TOKENS


def parse(setting):
    path = "torch.nn:Identity"
    return ModuleWorkload(model=path, loss=None, dataset=path, split={"weight": setting}).split


def describe(module, split, value, traces=True):
    layout = ParamLayout(module, split, traces)
    layout.describe(infer_layouts(value, layout.module_params, module, layout.fused, traces), {})
    return layout


@pytest.mark.parametrize(
    ("setting", "dim", "indices"),
    [
        (2, 0, [[0, 1, 2], [3, 4, 5]]),
        ([4, 1, 1], 0, [[0, 1, 2, 3], [4], [5]]),
        ({"sizes": [2, 1], "interleaved": True}, 0, [[0, 1, 3, 4], [2, 5]]),
        ({"sizes": [1, 3], "dim": 1}, 1, [[0], [1, 2, 3]]),
        ({"count": 2, "dim": 1}, 1, [[0, 1], [2, 3]]),
    ],
)
def test_parts_are_the_named_slices_and_join_again_after_flattening(setting, dim, indices):
    layer = nn.Conv1d(4, 6, 2, bias=False)
    layout = describe(layer, parse(setting), layer(torch.ones(2, 4, 3)))
    parts = layout.values()
    expected = {f"weight.{i}": layer.weight.index_select(dim, torch.tensor(rows)) for i, rows in enumerate(indices)}
    torch.testing.assert_close(parts, expected, rtol=0, atol=0)
    joined = layout.to_module_params({name: x.flatten(1) for name, x in parts.items()})
    assert torch.equal(joined["weight"], layer.weight)


@pytest.mark.parametrize(
    "setting", [4, [2, 1], [4, 4], {"sizes": [2, 2], "interleaved": True}, {"sizes": [1], "dim": 2}]
)
def test_a_split_that_does_not_fit_is_rejected(setting):
    with pytest.raises(InputError, match=r"workload\.split.*'weight'.*\(6, 4\)"):
        describe(nn.Linear(4, 6), parse(setting), None)


@pytest.mark.parametrize("setting", [{"dim": 0}, {"sizes": [3, 3], "count": 2}, {"count": 2, "interleaved": True}])
def test_a_layout_has_either_sizes_or_a_count(setting):
    with pytest.raises(ValueError, match=r"split(?s:.*)count"):
        parse(setting)


FALCON = TOKENS | BLOCKS
DELTA_NET = {
    "layer_types": ["linear_attention"],
    "linear_key_head_dim": 4,
    "linear_value_head_dim": 4,
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 4,
}
#: architecture, configuration, pattern, and the shapes of the parts
FUSED = [
    ("gpt2", GPT2, "*c_attn.weight", [(16, 16)] * 3),
    ("phi3", LLAMA | {"num_key_value_heads": 1}, "*qkv_proj.weight", [(16, 16), (4, 16), (4, 16)]),
    ("gpt_neox", TOKENS | MLP, "*query_key_value.weight", [(16, 16)] * 3),
    ("bloom", TOKENS | BLOCKS, "*query_key_value.weight", [(16, 16)] * 3),
    ("falcon", FALCON, "*query_key_value.weight", [(16, 16), (4, 16), (4, 16)]),
    (
        "falcon",
        FALCON | {"new_decoder_architecture": True, "num_kv_heads": 2},
        "*query_key_value.weight",
        [(16, 16), (8, 16), (8, 16)],
    ),
    ("gpt_bigcode", GPT2, "*c_attn.weight", [(16, 16), (4, 16), (4, 16)]),
    ("gpt_bigcode", GPT2 | {"multi_query": False}, "*c_attn.weight", [(16, 16)] * 3),
    ("codegen", GPT2 | {"rotary_dim": 2}, "*qkv_proj.weight", [(16, 16)] * 3),
    ("mpt", TOKENS | BLOCKS, "*Wqkv.weight", [(16, 16)] * 3),
    ("minimax", EXPERTS | {"layer_types": ["linear_attention"]}, "*qkv_proj.weight", [(16, 16)] * 3),
    ("qwen3_5_text", LLAMA | DELTA_NET, "*in_proj_qkv.weight", [(4, 16), (4, 16), (16, 16)]),
    ("jetmoe", EXPERTS | {"kv_channels": 4}, "*mlp.input_linear.weight", [(4, 8, 16)] * 2),
    ("phi3", LLAMA, "*gate_up_proj.weight", [(8, 16)] * 2),
    ("mixtral", EXPERTS, "*gate_up_proj", [(4, 8, 16)] * 2),
    ("gpt_oss", EXPERTS, "*gate_up_proj", [(4, 16, 8)] * 2),
    ("llama4_text", EXPERTS | {"intermediate_size_mlp": 8}, "*experts.gate_up_proj", [(4, 16, 8)] * 2),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "config", "pattern", "shapes"), FUSED, ids=[case[0] for case in FUSED])
def test_a_count_finds_the_projections_that_a_transformers_layer_uses(name, config, pattern, shapes):
    """Queries multiply keys, and gates multiply the up projection: zeroing one leaves the other without a gradient."""
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(name, **copy.deepcopy(config))).eval()
    tokens = torch.randint(1, 256, (8, 8))
    logits = model(tokens, use_cache=False).logits
    layout = describe(model, {pattern: len(shapes)}, logits)
    [(fused, names)] = [(key, parts) for key, parts in layout.parts.items() if len(parts) > 1]
    values = layout.values()
    assert [values[part].shape for part in names] == shapes
    weight = model.get_parameter(fused)
    dim = next((i for i, n in enumerate(shapes[0]) if n != weight.shape[i]))
    by_sizes = describe(model, {pattern: tuple(shape[dim] for shape in shapes)}, logits)
    torch.testing.assert_close(by_sizes.values(), values, rtol=0, atol=0)
    untraced = describe(model, {pattern: len(shapes)}, logits, traces=False)
    torch.testing.assert_close(untraced.values(), values, rtol=0, atol=0)
    weight.data = layout.to_module_params(values | {names[0]: torch.zeros(shapes[0])})[fused]
    model(tokens, labels=tokens, use_cache=False).loss.backward()
    gradients = list(layout.split(fused, weight.grad).values())
    assert not gradients[2 if name == "codegen" else 1].any()  # CodeGen's order is q, v, k
    assert gradients[0].any()
