"""A user's module that is split into pipeline stages trains as the whole module does."""

import pytest
import torch
from safetensors.torch import load_file

import simdist
from simdist._src.base.errors import InputError, RunError
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.objective import MicroBatch, RngKey
from tests.models import staged_models as models

pytestmark = pytest.mark.slow


def on_vectors(model, **settings):
    loss = "torch.nn.functional:mse_loss"
    return {"name": "module", "model": model, "dataset": models.build_vectors, "loss": loss, "batch": 4, **settings}


def on_tokens(model, **settings):
    return {**on_vectors(model, **settings), "dataset": models.build_tokens, "loss": None}


def configure(workload, mesh, **settings):
    return Scenario.from_dict(
        {
            "steps": 2,
            "dtype": "float64",
            "workload": {**workload, "validation_batches": 1},
            "mesh": mesh,
            "accumulate": 2,
            "clip_grad_norm": 0.5,
            "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
            **settings,
        }
    )


@pytest.fixture
def train(tmp_path_factory):
    def train(workload, mesh, on_step=None, **settings):
        folder = tmp_path_factory.mktemp("staged") / "run"
        return simdist.run(configure(workload, mesh, **settings), folder, progress=False, on_step=on_step)

    return train


def assert_trains_alike(staged, whole, tolerance=1e-10):
    torch.testing.assert_close(staged.parameters, whole.parameters, rtol=0, atol=tolerance)
    assert staged.summary["final_val_loss"] == pytest.approx(whole.summary["final_val_loss"], abs=tolerance)


def split(workload, *names):
    task = configure(workload, {}).workload.build(0, torch.float64, torch.device("cpu"))
    units = [segment.unit for segment in task.stretches]
    return task, task.split_stages([units.index(name) for name in names])


WORKLOADS = {
    "sequential": on_vectors(models.build_sequential),
    "tied": on_tokens(models.Transformer),
    "no_final_norm": on_tokens(models.build_without_final_norm),
    "fused": on_tokens(models.Transformer, split={"*.qkv.weight": 3}),
    "residual": on_vectors(models.Residual),
    "in_place": on_vectors(models.InPlaceResidual),
    "skip": on_vectors(models.Skip),
    "stored_penalties": on_vectors(models.StoredPenalties),
    "batch_norm": on_vectors(models.build_normalized),
    "frozen_first": on_vectors(models.build_with_frozen_first_stage),
    "frozen_middle": on_vectors(models.build_with_frozen_middle_stage),
}
MESHES = {"tied": {"replicas": 2, "shards": 2}, "batch_norm": {"replicas": 2}, "frozen_first": {"shards": 2}}


@pytest.mark.cover(2)
@pytest.mark.parametrize("name", WORKLOADS)
def test_stages_train_as_the_whole_module_and_as_planned(name, train):
    mesh = MESHES.get(name, {})
    staged = train(WORKLOADS[name], {**mesh, "stages": 3})
    assert_trains_alike(staged, train(WORKLOADS[name], mesh))
    if name in (*MESHES, "stored_penalties"):
        assert plan(staged.scenario).ledger.sha256() == staged.summary["ledger_sha256"]


def test_parameters_skip_the_steps_that_do_not_use_them(train):
    workload = on_vectors(models.SometimesUnused, unreached=[])
    staged = train(workload, {"stages": 3}, steps=6, schedule={"name": "pipeline", "order": "gpipe"})
    assert_trains_alike(staged, train(workload, {}, steps=6))
    with pytest.raises(RunError, match=r"'scale'.*workload\.unreached"):
        train(on_vectors(models.SometimesUnused), {"stages": 3})


def test_the_saved_model_has_the_buffers_of_all_stages(train):
    runs = [train(WORKLOADS["batch_norm"], mesh) for mesh in ({"stages": 2, "split_at": ["2"]}, {})]
    staged, whole = (load_file(run.folder / "model" / "model.safetensors") for run in runs)
    assert staged["3.num_batches_tracked"] == 4
    torch.testing.assert_close(staged, whole, rtol=0, atol=1e-10)


def test_mixed_precision_sends_activations_in_the_compute_dtype(train):
    settings = {"dtype": "float32", "precision": {"param_dtype": "bfloat16", "reduce_dtype": "float32"}}
    staged = train(WORKLOADS["batch_norm"], {"stages": 2}, **settings)
    assert_trains_alike(staged, train(WORKLOADS["batch_norm"], {}, **settings), 1e-6)
    assert staged.ledger.query("purpose == 'activations'").sent_bytes_total.sum() == 2 * 2 * 4 * models.WIDTH * 2
    assert plan(staged.scenario).ledger.sha256() == staged.summary["ledger_sha256"]


def test_a_stage_lists_its_tensors_and_sends_only_those_that_are_needed():
    _, (first, last) = split(WORKLOADS["tied"], "blocks.2")
    assert first.params == {"embed.weight", "positions", "blocks.0.qkv.weight", "blocks.1.qkv.weight"}
    assert last.params == {"embed.weight", "norm.weight", "norm.bias", "blocks.2.qkv.weight"}
    assert first.output_shapes == ((4, models.CONTEXT, models.WIDTH),)
    _, (first, last) = split(WORKLOADS["stored_penalties"], "blocks.2")
    assert sorted(first.output_shapes) == [(), (), (4, models.WIDTH)]
    _, (first, last) = split(WORKLOADS["batch_norm"], "2")
    assert [{name[0] for name in stage.buffers} for stage in (first, last)] == [{"0"}, {"3"}]


def test_dropout_is_independent_of_the_split_and_of_checkpointing_and_resumes_exactly(train):
    workload = on_tokens(models.build_with_dropout)
    reference = train(workload, {"stages": 3})
    stopped = train(workload, {"stages": 3}, on_step=lambda row: row["step"] == 1)
    assert simdist.resume(stopped, progress=False).summary["params_sha256"] == reference.summary["params_sha256"]
    assert_trains_alike(train(on_tokens(models.build_checkpointed_with_dropout), {"stages": 2}), reference)


def test_all_stages_draw_the_same_noise_between_units():
    task, (first, last) = split(on_vectors(models.Noisy), "blocks.1")
    identity = {"weight": torch.eye(models.WIDTH).double(), "bias": torch.zeros(models.WIDTH).double()}
    params = {name: identity[name.rpartition(".")[2]] for name in task.initial()}
    micro = MicroBatch((torch.zeros(4, models.WIDTH).double(),) * 2, RngKey(3, 7))
    (noise,) = first.run({name: params[name] for name in first.params}, {}, (), micro, ()).outputs
    (loss,) = last.run({name: params[name] for name in last.params}, {}, (noise,), micro, ()).outputs
    assert noise.std() > 0.5
    assert loss == 0


@pytest.mark.parametrize(
    "workload",
    [
        on_vectors(models.IndexCrosses),
        on_vectors(models.NumberCrosses),
        on_vectors(models.SharedStatistics),
        on_tokens(models.build_reentrant),
    ],
    ids=lambda workload: workload["model"].__name__,
)
def test_an_impossible_split_is_rejected_before_training(workload):
    with pytest.raises(InputError, match=r"mesh\.split_at.*'blocks\.2'"):
        split(workload, "blocks.2")


def test_a_module_without_data_is_planned_in_stages():
    name = "simdist._src.models.module_adapter.meta_module:ModuleShapes"
    workload = {"name": name, "model": models.Transformer, "inputs": models.create_token_inputs}
    shapes = Scenario.from_dict({**configure(WORKLOADS["tied"], {"stages": 3}).to_dict(), "workload": workload})
    assert plan(shapes).ledger.sha256() == plan(configure(WORKLOADS["tied"], {"stages": 3})).ledger.sha256()


LLAMA = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
CONFIGS = {
    "gpt2": {"n_layer": 2, "n_embd": 16, "n_head": 2, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "llama": {**LLAMA, "intermediate_size": 8},
    "mixtral": {**LLAMA, "intermediate_size": 8, "num_local_experts": 4, "output_router_logits": True},
}
CONFIGS["mixtral"]["experts_implementation"] = "eager"  # grouped matrix products do not support float64


@pytest.fixture
def on_text(tmp_path):
    (tmp_path / "text.txt").write_text("".join(f"{i} bottles of beer, take {i % 7} down.\n" for i in range(300)))
    fixed = {"name": "transformers", "context": 8, "batch": 2, "corpus": f"file:{tmp_path / 'text.txt'}"}
    return lambda model: {**fixed, "model": model, "config": CONFIGS[model]}


@pytest.mark.cover(1)
@pytest.mark.parametrize("model", ["gpt2", "llama"])
def test_transformers_train_in_stages(model, train, on_text):
    staged = train(on_text(model), {"stages": 2})
    assert_trains_alike(staged, train(on_text(model), {}))
    assert plan(staged.scenario).ledger.sha256() == staged.summary["ledger_sha256"]


def test_router_logits_cross_to_the_last_stage(on_text):
    _, (first, _) = split(on_text("mixtral"), "model.layers.1")
    assert sorted(first.output_shapes) == [(2, 8, 16), (16, 4)]
