"""Runs and plans of Hugging Face models cost what fused GPU kernels would."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import simdist
from simdist._src.models import hugging_face
from simdist._src.models.equivalent_decoder import find_equivalent_decoder
from simdist._src.models.flops import FlopCounter
from simdist._src.models.fused_kernel_memory import fusing_loss
from simdist._src.models.gpu_kernels import attention, experts, scans
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.models.module_adapter.shape_copy import trace_shapes
from simdist._src.models.transformers import Transformers
from simdist.errors import InputError
from tests.models.architectures import TEXT
from tests.models.closed_forms import CHOSEN, INDEXER, LENGTH, MODELS, OUTPUT, WIDTH

pytestmark = pytest.mark.slow  # importing transformers takes seconds


@pytest.fixture
def build(tmp_path):
    (tmp_path / "text.txt").write_text(TEXT)

    def build(name, device="meta", context=LENGTH, **changes):
        data = {"corpus": f"file:{tmp_path}/text.txt", "context": context, "batch": 2, "validation_batches": 1}
        workload = Transformers(model=name, config=MODELS[name][0] | changes, **data)
        return workload.build(0, torch.float32, torch.device(device))

    return build


class OperatorCounter(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += 1
        return func(*args, **(kwargs or {}))


def count_operators(model, length):
    with trace_shapes(), OperatorCounter() as counter:
        tokens = torch.zeros(1, length, dtype=torch.int64, device="meta")
        model(tokens, attention_mask=tokens, use_cache=False)
    return counter.count


def count_saved_bytes(task, checkpointing="none"):
    return sum(footprint.kept for footprint in task.footprints(torch.bfloat16, checkpointing))


@pytest.mark.cover(3)
@pytest.mark.parametrize("name", MODELS)
def test_plan_has_the_closed_form_and_traces_no_loop_over_tokens(build, name):
    task, cost = build(name), MODELS[name][1] + OUTPUT
    untrained = 2 * INDEXER.multiply_adds if name == "deepseek_v32" else 0
    tokens = 2 * LENGTH
    assert sum(x.numel() for x in task.initial().values()) == cost.parameters
    # The tolerance is for the rotary angles, an outer product.
    assert sum(unit.forward_flops for unit in task.units) == pytest.approx(2 * tokens * cost.multiply_adds, rel=5e-4)
    assert sum(unit.backward_flops for unit in task.units) == 4 * tokens * (cost.multiply_adds - untrained)
    assert not task.notes
    assert count_operators(task.module, 1024) == count_operators(task.module, LENGTH) < 1000


@pytest.mark.cover(2, ids=["llama4_text", "gpt_oss", "jamba"])
@pytest.mark.parametrize("name", MODELS)
def test_run_has_the_units_of_the_plan(build, name):
    run, plan = build(name, "cpu", 24), build(name, "meta", 24)
    assert (run.units, run.stretches, run.notes) == (plan.units, plan.stretches, plan.notes)


@pytest.mark.cover(ids=["gpt_oss"])
@pytest.mark.parametrize("name", MODELS)
def test_activations_are_linear_in_the_context_and_shrink_with_checkpointing(build, name):
    short, long = build(name, context=256), build(name, context=1024)
    assert count_saved_bytes(long) == pytest.approx(4 * count_saved_bytes(short), rel=0.02)
    assert count_saved_bytes(short, "full") < count_saved_bytes(short, "selective") < count_saved_bytes(short)


def test_eager_experts_of_any_size_cost_only_their_tokens(build):
    narrow, wide = (build("mixtral", intermediate_size=n, experts_implementation="eager").units[1] for n in (5, 6))
    assert wide.forward_flops - narrow.forward_flops == 2 * LENGTH * 2 * CHOSEN * 3 * WIDTH


def test_tensor_parallel_plan_has_the_window(tmp_path):
    config, cost = MODELS["mistral"]
    (tmp_path / "config.json").write_text(json.dumps(config | {"model_type": "mistral", "vocab_size": 256}))
    planned = simdist.plan(tmp_path, {"workload.context": LENGTH, "mesh.shards": 1, "mesh.tensor": 2}).to_dict()
    assert planned["flops"]["forward"] == 2 * LENGTH * (cost + OUTPUT).multiply_adds / 2


def test_delta_rule_has_the_flops_of_the_reference_code():
    from transformers.models.qwen3_5.modeling_qwen3_5 import torch_chunk_gated_delta_rule as reference

    inputs = [torch.zeros(2, 128, 3, *last) for last in ([8], [8], [24], [], [])]
    with FlopCounter() as expected:
        reference(*inputs)
    with FlopCounter() as fused:
        scans.FUNCTIONS["torch_chunk_gated_delta_rule"](*(x.to("meta") for x in inputs))
    assert fused.flops == expected.flops


def test_eager_attention_costs_every_score_if_it_is_named(build):
    fused, eager = build("mistral", context=1024), build("mistral", context=1024, attn_implementation="eager")
    assert eager.units[1].forward_flops - fused.units[1].forward_flops == 2 * 1024 * 4 * WIDTH * (1024 - 20)
    assert [note.partition(":")[0] for note in eager.notes] == ["workload.config.attn_implementation"]


@pytest.mark.parametrize(
    ("key", "kernel"),
    [
        ("attn_implementation", "flash_attention_2"),
        ("attn_implementation", "flex_attention"),
        ("attn_implementation", "kernels-community/vllm-flash-attn3"),
        ("experts_implementation", "sonicmoe"),
    ],
)
def test_named_kernel_is_never_loaded(key, kernel, tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.modeling_utils.lazy_import_flash_attention", lambda *_, **__: pytest.fail(kernel))
    plain, named = (Transformers(model="gpt_oss", config=MODELS["gpt_oss"][0] | x) for x in ({}, {key: kernel}))
    default, config = hugging_face.create_model("gpt_oss", plain.load_config()), named.load_config()
    default.save_pretrained(tmp_path)
    for model in (hugging_face.create_model("", config), hugging_face.load_pretrained(str(tmp_path), "main", config)):
        assert getattr(model.config, f"_{key}") == getattr(default.config, f"_{key}")
    assert named.snapshot_config()[key] == kernel


def test_run_notes_a_named_kernel_and_rejects_a_misspelled_one(build):
    [note] = build("gpt2", "cpu", 8, attn_implementation="flash_attention_2").notes
    assert "flash_attention_2" in note
    with pytest.raises(InputError, match="attn_implementation 'flash'"):
        build("gpt_oss", attn_implementation="flash")


def test_quantization_is_noted(tmp_path):
    config = MODELS["llama"][0] | {"model_type": "llama", "quantization_config": {"quant_method": "fp8"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    [note] = Transformers(model=str(tmp_path)).build(0, torch.float32, torch.device("meta")).notes
    assert "quantization_config" in note


@pytest.mark.parametrize(
    ("name", "table", "device", "context", "word"),
    [
        ("llama4_text", experts, "meta", 40, "active weights"),
        ("bloom", attention, "meta", 1040, "square"),
        ("jetmoe", experts, "cpu", 8, "reference code"),
    ],
)
def test_layer_without_a_stand_in_is_noted(build, monkeypatch, name, table, device, context, word):
    monkeypatch.setattr(table, "METHODS", {})
    [note] = build(name, device, context).notes
    assert word in note


def test_run_whose_backward_pass_needs_values_counts_the_reference_code(build, monkeypatch):
    monkeypatch.setattr("simdist._src.models.flops.stand_ins.KernelStandIn.backward", lambda _, grad: grad.sum().item())
    task = build("gpt2", "cpu")
    assert "reference code" in task.notes[0]
    assert sum(unit.forward_flops for unit in task.units) == 4 * LENGTH * (MODELS["gpt2"][1] + OUTPUT).multiply_adds


def test_stand_ins_reach_no_other_thread_or_later_pass():
    config = Transformers(model="mistral", config=MODELS["mistral"][0]).load_config()
    real, meta = hugging_face.create_model("", config), hugging_face.create_meta_model("", config)
    tokens = torch.arange(24)[None]
    expected = real(tokens).logits

    def run_real_model_and_fail(*_):
        with ThreadPoolExecutor(1) as pool:
            assert torch.equal(pool.submit(real, tokens).result().logits, expected)
        raise ZeroDivisionError

    meta.model.embed_tokens.register_forward_pre_hook(run_real_model_and_fail)
    with pytest.raises(ZeroDivisionError):
        meta(tokens.to("meta"))
    assert torch.equal(real(tokens).logits, expected)


def test_start_up_computes_one_batch(build, monkeypatch):
    passes, compute_loss = [], ModuleTask.compute_loss
    monkeypatch.setattr(ModuleTask, "compute_loss", lambda *args: passes.append(1) or compute_loss(*args))
    build("gpt2", "cpu", 8)
    assert len(passes) == 1


def test_initial_values_that_share_memory_stay_independent(build):
    task, name = build("gpt2", "cpu", 8, vocab_size=2**13), "transformer.wte.weight"
    expected = task.initial()[name].clone()
    task.initial()[name].zero_()
    task.module.get_parameter(name).data.zero_()
    assert torch.equal(task.initial()[name], expected)


def test_layers_that_are_dropped_at_random_are_sampled_on_several_batches(build):
    assert any("batches differ" in note for note in build("opt", "cpu", 8, layerdrop=0.5).notes)


def test_a_fused_loss_saves_memory_after_an_unfused_one_was_measured(build):
    task = build("mistral")
    unfused = task.footprints(torch.bfloat16, "none")
    with fusing_loss(True):
        assert task.footprints(torch.bfloat16, "none")[-1].kept < unfused[-1].kept


@pytest.mark.parametrize(("kernel", "expected"), [(None, "fused"), ("sdpa", "fused"), ("eager", "written_out")])
def test_the_decoder_for_tensor_parallelism_follows_the_named_attention(kernel, expected):
    workload = Transformers(model="llama", config={"attn_implementation": kernel} if kernel else {})
    assert find_equivalent_decoder(workload).attention == expected
