"""``simdist plan`` takes a Hugging Face model by name, folder or configuration file."""

import json
import sys
from pathlib import Path

import pytest

import simdist
from simdist._src.extras.planner.model_argument import is_bare_model, resolve_sweep
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands.plan_command import plan_command
from simdist._src.models import hugging_face
from simdist._src.models import transformers as workload_module
from simdist._src.models.module_adapter import module_task
from simdist.errors import InputError

LLAMA = {
    "model_type": "llama",
    "vocab_size": 256,
    "max_position_embeddings": 131072,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
#: Embedding and head, q and o, k and v, the MLP, and three norms.
PARAMETERS = 2 * 256 * 16 + 2 * 16 * 16 + 2 * 8 * 16 + 3 * 32 * 16 + 3 * 16


def write(name, config=LLAMA):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(json.dumps(config))


@pytest.fixture(autouse=True)
def requests(tmp_path, monkeypatch):
    """Work in a folder with a model, and replace the hub with one that has only ``owner/tiny``."""
    pytest.importorskip("transformers")
    from huggingface_hub import errors

    monkeypatch.chdir(tmp_path)
    write("mine/config.json")
    names, causes = [], {"meta-llama": errors.GatedRepoError, "nobody": errors.RepositoryNotFoundError}

    def load(loading, name, revision):
        def request(name, **options):
            names.append(name)
            if name == "owner/tiny":
                return loading(str(tmp_path / "mine"), **options)
            kind = causes.get(name.split("/")[0])
            raise OSError("no connection") from (kind and kind.__new__(kind))

        return hugging_face._load(request, name, revision)

    monkeypatch.setattr(hugging_face, "_load_cached", load)
    return names


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("model", "name"),
    [
        ("./mine", "mine"),
        ("mine", "mine"),
        (Path("mine"), "mine"),
        ("mine/config.json", "mine"),
        ("my model.json", "my-model"),
        ("owner/tiny", "tiny"),
        ("https://huggingface.co/owner/tiny", "tiny"),
    ],
)
def test_every_form_plans_the_same_model_without_reading_weights(model, name):
    write("my model.json")
    Path("mine/model.safetensors").write_text("not weights")
    planned = simdist.plan(model)
    assert (planned.parameters, planned.counted, planned.scenario.name) == (PARAMETERS, (8192, "tokens"), name)
    assert planned.memory.known


def test_the_command_plans_a_folder_with_the_defaults_of_a_preset():
    (planned,) = plan_command("mine", [], [], None)["plans"].values()
    assert planned["parameters"] == PARAMETERS
    a100 = {"compute.device": "a100"}
    ours, preset = (next(iter(build_plan_scenarios(model, a100, {}).values())) for model in ("mine", "llama3-8b"))
    assert ours.network == preset.network


@pytest.mark.parametrize(
    ("config", "context"),
    [
        ({"model_type": "gpt2"}, 1024),
        ({"model_type": "mamba"}, 2048),
        ({"model_type": "llava", "text_config": {**LLAMA, "max_position_embeddings": 512}}, 512),
    ],
)
def test_the_default_context_fits_the_model(config, context):
    write("other.json", config)
    assert resolve_sweep("other.json").base.workload.context == context


@pytest.mark.slow
def test_plans_share_one_trace_until_the_model_changes(monkeypatch):
    calls = []
    for module, name in ((workload_module, "ModuleTask"), (module_task, "module_footprints")):
        real = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *a, real=real, name=name, **k: calls.append(name) or real(*a, **k))
    first = simdist.plan("mine")
    traced = len(calls)
    simdist.plan("mine", {"optimizer.name": "muon", "mesh.shards": 4})
    assert len(calls) == traced > 0
    simdist.plan("mine", {"precision.output_dtype": "bfloat16"})
    assert simdist.plan("mine").to_dict() == first.to_dict()
    write("mine/config.json", {**LLAMA, "vocab_size": 257})
    assert simdist.plan("mine").parameters == PARAMETERS + 2 * 16


@pytest.mark.parametrize("model", ["llama3.2-1B", "mine/typo", "./other", "a/b.json", "a/b.yaml", "a/b/c", "empty", ""])
def test_a_mistyped_preset_or_path_makes_no_request(requests, model):
    Path("empty").mkdir()
    with pytest.raises(InputError) as caught:
        resolve_sweep(model)
    assert repr(model) in str(caught.value)
    assert not requests


@pytest.mark.parametrize(
    ("model", "remedies"),
    [
        ("meta-llama/Llama-3.2-1B", ["gated", "hf auth login", "'llama3.2-1b'"]),
        ("nobody/nothing", ["owner/name"]),
        ("offline/model", ["hf download offline/model"]),
    ],
)
def test_an_unavailable_model_gets_a_remedy(model, remedies):
    with pytest.raises(InputError) as caught:
        resolve_sweep(model)
    assert all(text in str(caught.value) for text in (model, *remedies))


@pytest.mark.parametrize("text", ["{", "[1]", '{"dim": 4096}', '{"model_type": "vit"}'])
def test_other_json_files_are_rejected(text):
    Path("params.json").write_text(text)
    with pytest.raises(InputError, match=r"params\.json"):
        resolve_sweep("params.json")


@pytest.mark.slow
def test_code_in_the_folder_is_never_run():
    Path("mine/custom.py").write_text("open('ran', 'w').close()")
    auto_map = {"AutoConfig": "custom.Config", "AutoModelForCausalLM": "custom.Model"}
    write("mine/config.json", {**LLAMA, "auto_map": auto_map})
    assert simdist.plan("mine").parameters == PARAMETERS
    write("mine/config.json", {**LLAMA, "auto_map": auto_map, "model_type": "custom"})
    with pytest.raises(InputError, match="'custom'"):
        simdist.plan("mine")
    assert not Path("ran").exists()


def test_a_missing_library_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(InputError, match=r"\[transformers\]"):
        resolve_sweep("mine")


def test_a_folder_with_a_scenario_is_a_run_folder():
    assert is_bare_model("mine")
    Path("mine/scenario.yaml").touch()
    assert not is_bare_model("mine")
