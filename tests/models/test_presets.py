"""The presets have the parameters of the published models, and their experts compute what transformers' do."""

import json
import math

import pytest
import torch
from pydantic import ValidationError

import simdist
from simdist._src.models import hugging_face
from simdist._src.models.decoder import Decoder
from simdist._src.models.presets import presets
from simdist.errors import InputError

META = torch.device("meta")
TINY = {"width": 16, "depth": 1, "heads": 4, "kv_heads": 2, "hidden": 12, "vocabulary": 256, "context": 7, "batch": 2}
TINY_CONFIG = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 12,
    "vocab_size": 256,
}


def test_llama_3_2_1b_counts_its_tied_embedding_once():
    model = presets.get("llama3.2-1b").model
    assert model.size().parameters == 1_235_814_400
    tables = [spec for spec in model.root_specs() if len(spec.shape) == 2]
    assert [math.prod(spec.shape) for spec in tables] == [128_256 * 2048]


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "architecture", "changes"),
    [("mixtral-8x7b", "mixtral", {}), ("qwen3-30b-a3b", "qwen3_moe", {"num_hidden_layers": 48, "head_dim": 128})],
)
def test_parameters_are_those_of_transformers(name, architecture, changes):
    pytest.importorskip("transformers")
    config = hugging_face.load_config(architecture, "main", changes, on_bytes=False)
    theirs = sum(x.numel() for x in hugging_face.create_meta_model(architecture, config).parameters())
    assert presets.get(name).model.size().parameters == presets.get(name).parameters == theirs


@pytest.mark.slow
@pytest.mark.parametrize(("name", "active_billions"), [("mixtral-8x7b", 12.9), ("qwen3-30b-a3b", 3.4)])
def test_flops_count_only_active_experts(name, active_billions):
    model = presets.get(name).model
    block = model.build(0, torch.float32, META).units[1]
    share = {2: 1, 3: model.active_experts / model.experts}
    active = sum(math.prod(spec.shape) * share[len(spec.shape)] for spec in block.params if len(spec.shape) > 1)
    scores = 4 * model.context**2 * model.heads * model.head_size
    assert block.forward_flops == 2 * active * model.context + scores
    assert block.backward_flops == 4 * active * model.context + 2.5 * scores
    assert round((model.depth * active + 2 * model.vocabulary * model.width) / 1e9, 1) == active_billions


@pytest.mark.external
@pytest.mark.slow
def test_loss_and_gradients_with_experts_are_those_of_transformers():
    pytest.importorskip("transformers")
    task = Decoder(**TINY, head_dim=6, qk_norm=True, experts=5, active_experts=2).build(0, torch.float32, META)
    generator = torch.Generator().manual_seed(0)
    specs = [spec for unit in task.units for spec in unit.params]
    params = {spec.name: (torch.randn(spec.shape, generator=generator) / 3).requires_grad_() for spec in specs}
    tokens = torch.randint(256, (2, 8), generator=generator)
    changes = {"head_dim": 6, "num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 12}
    changes |= {"norm_topk_prob": True, "rms_norm_eps": 1e-5, "experts_implementation": "eager"}
    config = hugging_face.load_config("qwen3_moe", "main", TINY_CONFIG | changes, on_bytes=True)
    ours = {name.removeprefix("blocks.0.").removesuffix(".weight"): x for name, x in params.items()}
    layer = {
        **{f"self_attn.{name[0]}_proj.weight": ours[f"attn.{name}"] for name in ("q", "k", "v", "out")},
        **{f"self_attn.{name}_norm.weight": ours[f"attn.{name}_norm"] for name in "qk"},
        "input_layernorm.weight": ours["norm1"],
        "post_attention_layernorm.weight": ours["norm2"],
        "mlp.gate.weight": ours["mlp.router"],
        "mlp.experts.gate_up_proj": torch.cat([ours["mlp.gate"], ours["mlp.up"]], 1),
        "mlp.experts.down_proj": ours["mlp.down"],
    }
    root = {
        "model.embed_tokens.weight": ours["embed"],
        "model.norm.weight": ours["norm"],
        "lm_head.weight": ours["head"],
    }
    theirs = root | {f"model.layers.0.{name}": x for name, x in layer.items()}
    model = hugging_face.create_model("qwen3_moe", config)
    logits = torch.func.functional_call(model, theirs, tokens[:, :-1], strict=False).logits
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
    loss = type(task)(task.settings, None, 0, torch.float32, torch.device("cpu")).loss(params, (tokens,))
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(*(torch.autograd.grad(x, list(params.values())) for x in (loss, expected)))


@pytest.mark.parametrize(
    "wrong", [{"experts": 4}, {"active_experts": 2}, {"experts": 2, "active_experts": 3}, {"head_dim": 5}]
)
def test_inconsistent_sizes_are_rejected(wrong):
    with pytest.raises(ValidationError, match=next(iter(wrong))):
        Decoder(**TINY, **wrong)


@pytest.mark.slow
def test_a_llama_config_is_planned_with_tensor_parallelism(tmp_path):
    pytest.importorskip("transformers")
    file, settings = tmp_path / "config.json", {"mesh.tensor": 2, "workload.context": 8}
    file.write_text(json.dumps({**TINY_CONFIG, "model_type": "llama", "head_dim": 6, "tie_word_embeddings": True}))
    sizes = {f"workload.{key}": value for key, value in {**TINY, "batch": 1, "head_dim": 6, "tied": True}.items()}
    ours, preset = simdist.plan(str(file), settings), simdist.plan("llama3-8b", sizes | settings)
    assert (ours.parameters, ours.sent, ours.step_seconds) == (preset.parameters, preset.sent, preset.step_seconds)
    file.write_text(json.dumps({**TINY_CONFIG, "model_type": "qwen2"}))
    with pytest.raises(InputError, match=r"mesh\.tensor: got 2.*workload\.width"):
        simdist.plan(str(file), settings)
