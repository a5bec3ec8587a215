"""A run trains the model that transformers builds from the same name and overrides, and hands it back."""

from __future__ import annotations

import copy
import json

import pytest
import torch
from safetensors.torch import load_file

import simdist
from simdist._src.models.config_snapshots import take_snapshot
from simdist._src.models.hugging_face import load_stored_config
from simdist._src.models.rng import seed_global_rngs
from simdist._src.runs.builders import build_task
from simdist._src.worker.program.objective import RngKey
from simdist.errors import InputError
from simdist.optimizers import SGD
from simdist.workloads import ModuleWorkload, Transformers
from tests.models.architectures import ARCHITECTURES, LLAMA, TEXT

pytestmark = pytest.mark.slow  # importing transformers takes seconds
CPU = torch.device("cpu")


@pytest.fixture
def workload(tmp_path):
    (tmp_path / "text.txt").write_text(TEXT)
    fixed = {"context": 8, "batch": 2, "corpus": f"file:{tmp_path}/text.txt", "validation_batches": 1}
    return lambda model, **settings: Transformers(model=str(model), **fixed, **settings)


def create(name):
    import transformers

    architecture = ARCHITECTURES[name]
    config = transformers.AutoConfig.for_model(name, **copy.deepcopy(architecture.config))
    return getattr(transformers, f"AutoModelFor{architecture.auto_class}").from_config(config)


def own_loss(model, batch):
    if isinstance(batch, dict):
        return model(**batch).loss
    tokens, targets = (x.contiguous() for x in batch)
    if model.config.model_type in ("t5", "bart", "trocr"):
        return model(tokens, labels=targets).loss
    return model(tokens, labels=tokens, shift_labels=targets).loss


def check_against(model, auto_class, workload, out):
    """Compare one step of SGD with ``model``, then reload the result."""
    scenario = simdist.Scenario(steps=1, workload=workload, optimizer=SGD(lr=1.0))
    run = simdist.run(scenario, out, progress=False)
    task = build_task(scenario)
    assert sum(x.numel() for x in task.initial().values()) == model.num_parameters()
    with task.around(RngKey(0, 1)):  # the same dropout
        loss = own_loss(model.train(), task.batch(0, 1))
    loss.backward()
    assert run.summary["final_train_loss"] == pytest.approx(loss.item(), rel=1e-6)
    for name, x in model.named_parameters():
        gradient = torch.zeros_like(x) if x.grad is None else x.grad
        torch.testing.assert_close(run.parameters[name], x.detach() - gradient, rtol=1e-6, atol=1e-8, msg=name)

    model.load_state_dict(load_file(out / "model" / "model.safetensors"), strict=True)
    reloaded, report = auto_class.from_pretrained(out / "model", output_loading_info=True)
    assert not any(report.values())
    [(_, batch)] = task.validation
    for each in (model.eval(), reloaded):
        assert own_loss(each, batch).item() == pytest.approx(run.summary["final_val_loss"], rel=1e-6)


@pytest.mark.external
@pytest.mark.parametrize("source", ["architecture", "folder", "folder with overrides"])
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_parameters_loss_and_gradients_equal_those_of_transformers(name, source, workload, tmp_path):
    import transformers

    auto_class = getattr(transformers, f"AutoModelFor{ARCHITECTURES[name].auto_class}")
    with seed_global_rngs("0/model"):
        model = create(name)
    if source == "architecture":
        settings = workload(name, config=ARCHITECTURES[name].config)
    else:
        overrides = ARCHITECTURES[name].overrides if source == "folder with overrides" else {}
        model.save_pretrained(tmp_path / "mine")
        model = auto_class.from_pretrained(tmp_path / "mine", **copy.deepcopy(overrides))
        settings = workload(tmp_path / "mine", config=overrides, pretrained=True, tokenizer="bytes")
    assert settings.size().parameters == model.num_parameters()
    check_against(model, auto_class, settings, tmp_path / "run")
    text = "naïve café\n"
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "run" / "model")
    assert tokenizer.encode(text, add_special_tokens=False) == list(text.encode())
    assert tokenizer.decode(list(text.encode())) == text


def make_llava():
    return create("llava")


def make_captions():
    tokens = torch.cat([torch.full((40, 4), 255), torch.randint(1, 255, (40, 4))], 1)  # four patches, then the text
    return [
        {"input_ids": x, "labels": x.masked_fill(x == 255, -100), "pixel_values": torch.randn(3, 8, 8)} for x in tokens
    ]


def test_a_multimodal_model_trains_on_images_as_a_module(tmp_path):
    from transformers import AutoModelForImageTextToText

    with seed_global_rngs("0/model"):
        model = make_llava()
    workload = ModuleWorkload(model=make_llava, loss=None, dataset=make_captions, batch=2, validation_batches=1)
    check_against(model, AutoModelForImageTextToText, workload, tmp_path / "run")
    assert model.model.multi_modal_projector.linear_1.weight.grad.any()


def test_keys_that_only_a_constructor_or_the_model_reads_take_effect(workload, tmp_path):
    def config_of(model, changes):
        return workload(model, config=changes, tokenizer="bytes").build(0, torch.float32, CPU).module.config

    qwen2 = config_of("qwen2", LLAMA | {"rope_theta": 50.0, "head_dim": 6})
    assert (qwen2.rope_parameters["rope_theta"], qwen2.head_dim) == (50.0, 6)
    (tmp_path / "config.json").write_text(json.dumps(LLAMA | {"model_type": "llama", "rope_theta": 1e4}))
    assert config_of(tmp_path, {"rope_theta": 50.0}).rope_parameters["rope_theta"] == 50.0


def test_nested_text_config_override_reduces_the_layer_count(workload, tmp_path):
    from transformers import AutoConfig

    config = ARCHITECTURES["gemma3"].config | {"text_config": LLAMA | {"num_hidden_layers": 3}}
    AutoConfig.for_model("gemma3", **copy.deepcopy(config)).save_pretrained(tmp_path)
    shorter = workload(tmp_path, config={"text_config": {"num_hidden_layers": 1}})
    assert shorter.size().parameters == create("gemma3").num_parameters()


@pytest.mark.parametrize(
    ("config", "message"),
    [({"text_config": {"hiden_size": 8}}, "'text_config.hiden_size'"), ({"head_dim": 8}, "'text_config.head_dim'")],
)
def test_invalid_multimodal_config_key_is_named_in_the_error(workload, config, message):
    with pytest.raises(InputError, match=rf"workload\.config.*{message}"):
        workload("llava", config=config).size()


@pytest.mark.parametrize("name", ["gpt2", "llama", "t5", "bart", "gemma3"])
def test_a_folder_without_a_tokenizer_is_rejected(name, workload, tmp_path):
    create(name).save_pretrained(tmp_path / "mine")
    with pytest.raises(InputError, match=r"mine.*workload\.tokenizer"):
        workload(tmp_path / "mine").build(0, torch.float32, CPU)


@pytest.mark.external
def test_a_bfloat16_run_has_the_loss_of_the_model_loaded_in_bfloat16(workload, tmp_path):
    from transformers import AutoModelForCausalLM

    settings = workload("llama", config=LLAMA | {"initializer_range": 1.0})
    scenario = simdist.Scenario(steps=1, dtype="bfloat16", workload=settings, optimizer=SGD(lr=0.1))
    run = simdist.run(scenario, tmp_path / "run", progress=False)
    model, task = AutoModelForCausalLM.from_pretrained(run.folder / "model"), settings.build(0, torch.bfloat16, CPU)
    assert model.dtype == torch.bfloat16
    torch.testing.assert_close(dict(task.module.named_buffers()), dict(model.named_buffers()), rtol=0, atol=0)
    assert own_loss(model, task.validation[0][1]).item() == pytest.approx(run.summary["final_val_loss"], rel=1e-6)


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_stored_configuration_equals_the_original(name, workload, tmp_path):
    create(name).config.save_pretrained(tmp_path / "saved")
    overrides = ARCHITECTURES[name].overrides | {"attn_implementation": "eager"}
    original = workload(tmp_path / "saved", config=overrides, tokenizer="bytes").load_config()
    snapshot = json.loads(json.dumps(take_snapshot(original), allow_nan=False))
    restored = load_stored_config(name, snapshot)
    assert type(restored) is type(original)
    assert take_snapshot(restored) == snapshot
    assert restored._attn_implementation == "eager"


@pytest.mark.parametrize(
    ("name", "key", "value"), [("qwen2", "sliding_window", 2), ("mamba2", "time_step_limit", [0.0, float("inf")])]
)
def test_stored_configuration_keeps_values_that_a_plain_reload_loses(name, key, value):
    import transformers

    config = transformers.AutoConfig.for_model(name)
    setattr(config, key, value)
    snapshot = json.loads(json.dumps(take_snapshot(config), allow_nan=False))
    assert getattr(load_stored_config(name, snapshot), key) == value
