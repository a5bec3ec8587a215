"""A stored run rebuilds the model, and the split of fused weights, that its release trained."""

import json
import pickle
import shutil
from pathlib import Path

import pandas
import pytest
import torch

import simdist
from simdist._src.runs.input_consistency import DriverInputs
from simdist._src.runs.resume import resume
from simdist._src.runs.scenario.loading import load_scenario
from simdist.errors import InputError
from tests.compat import test_checkpoints
from tests.compat.archives import FIXTURES
from tests.compat.make_interrupted import BASE, CASES, INTERRUPT_AT, MODELS, RESOLVED_DIFFERENTLY
from tests.compat.test_checkpoints import assert_original_losses, read_json

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning"),
]

FOLDER_RUNS = [
    *(f"2592e72/{name}" for name in RESOLVED_DIFFERENTLY),
    *("57853e25/folder-width", "57853e25/folder-window"),
    *(f"{release}/folder-width" for release in test_checkpoints.LATER_RELEASES),
]


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    """Work in a folder with a copy of the corpus and the models, whose paths in the fixtures are relative."""
    for name in ("corpus", "models"):
        shutil.copytree(FIXTURES / name, tmp_path / "tests/compat/fixtures" / name)
    shutil.copy(FIXTURES / "chat.jsonl", tmp_path / "tests/compat/fixtures")
    monkeypatch.chdir(tmp_path)


def copy_run(case, parent):
    """Copy a fixture, and make its model's path absolute, as the release stored it."""
    run = test_checkpoints.copy_run(case, parent)
    for file in (run / "scenario.yaml", run / "environment.json", *run.glob("checkpoints/*/manifest.json")):
        file.write_text(file.read_text().replace(MODELS, str(Path(MODELS).resolve())))
    return run


@pytest.mark.cover(1)
@pytest.mark.parametrize("case", ["2592e72/gpt_neox", "2592e72/bart", *FOLDER_RUNS])
def test_resume_keeps_the_former_model(case, tmp_path):
    resumed = copy_run(case, tmp_path)
    resume(resumed, {"steps": 5, "checkpoint.every": 5}, False)
    resume(resumed, {"steps": 7}, False)
    assert_original_losses(resumed)


@pytest.mark.cover(1, ids=["2592e72", "57853e25", "13781ea2"])
@pytest.mark.parametrize("case", FOLDER_RUNS)
def test_rerun_plan_and_parameters_use_the_former_model(case, tmp_path):
    run = copy_run(case, tmp_path)
    stored = simdist.load(run).parameters
    again = simdist.run(run, tmp_path / "again", progress=False, on_step=lambda row: row["step"] == INTERRUPT_AT)
    torch.testing.assert_close(again.parameters, stored, rtol=1e-4, atol=1e-5)
    if "seq2seq" not in case:  # a plan cannot trace mBART
        untied = sum(x.numel() for name, x in stored.items() if name != "lm_head.weight")
        assert simdist.plan(str(run)).parameters == simdist.plan(str(again.folder)).parameters == untied


@pytest.mark.cover(1)
@pytest.mark.parametrize("release", test_checkpoints.LATER_RELEASES)
def test_lora_run_on_chat_records_opens_and_resumes(release, tmp_path):
    run = copy_run(f"{release}/lora-chat", tmp_path)
    before = simdist.load(run).parameters
    resumed = simdist.resume(run, progress=False)
    assert_original_losses(run)
    trained = {name for name, x in resumed.parameters.items() if not x.equal(before[name])}
    assert trained == {name for name in before if "lora_" in name} != set()
    assert read_json(run / "model/adapter_config.json")["r"] == 2
    stored = pandas.read_parquet(run / test_checkpoints.CHECKPOINT / "steps.parquet")
    test_checkpoints.assert_kept_steps(resumed.steps, stored, release)


def test_checkpoint_opens_after_a_later_release_failed_to_resume_it(tmp_path):
    """Release 0.2.0 rewrote ``scenario.yaml`` before it found that the checkpoint did not fit its model."""
    run = copy_run("2592e72/folder-width", tmp_path)
    (run / "scenario.yaml").write_text(simdist.load(run).scenario.to_yaml())
    resume(run, {}, False)
    assert_original_losses(run)


def test_scenario_beside_an_unrelated_environment_file_is_not_a_stored_run():
    Path("scenario.yaml").write_text(json.dumps(BASE | CASES["folder-width"]))
    Path("environment.json").write_text('{"model": "mine"}')
    assert load_scenario("scenario.yaml").workload.stored_config is None


def test_new_run_of_an_mbart_folder_trains_both_halves():
    run = simdist.run(simdist.Scenario.from_dict(BASE | CASES["folder-seq2seq"]), "run", steps=1, progress=False)
    assert any(".encoder." in name for name in run.parameters)


class TestStoredConfiguration:
    scenario = BASE | CASES["folder-width"] | {"checkpoint": {"every": 2, "save_model": False}}

    @pytest.fixture
    def stopped(self):
        scenario = simdist.Scenario.from_dict(self.scenario | {"engine": {"name": "inline", "block": "inline"}})
        run = simdist.run(scenario, "stopped", progress=False, on_step=lambda row: row["step"] == 2)
        assert run.scenario == scenario
        return run

    @staticmethod
    def edit_model(tmp_path, **changes):
        file = tmp_path / MODELS / "first/config.json"
        file.write_text(json.dumps(read_json(file) | changes))

    @pytest.mark.cover(1, ids=["hidden_act", "None"])
    @pytest.mark.parametrize("changes", [{"hidden_act": "relu"}, {"num_hidden_layers": 2}, None], ids=str)
    def test_run_outlives_its_model_folder(self, stopped, changes, tmp_path):
        whole = simdist.run(simdist.Scenario.from_dict(self.scenario), "whole", progress=False)
        if changes is None:
            shutil.rmtree(tmp_path / MODELS)
        else:
            self.edit_model(tmp_path, **changes)
        torch.testing.assert_close(simdist.load("stopped").parameters, stopped.parameters, rtol=0, atol=0)
        rerun = simdist.run("stopped", "rerun", settings={"workload.validation_batches": 2}, progress=False)
        for run in (rerun, simdist.resume("stopped", progress=False)):
            assert run.summary["params_sha256"] == whole.summary["params_sha256"]
            assert all(key in " ".join(run.record.environment["notes"]) for key in changes or ())

    def test_other_model_settings_replace_it(self, stopped, tmp_path):
        self.edit_model(tmp_path, num_hidden_layers=2)
        changed = simdist.run("stopped", "set", steps=1, settings={"workload.config.hidden_size": 8}, progress=False)
        file = stopped.folder / "scenario.yaml"
        file.write_text(file.read_text().replace("hidden_size: 4", "hidden_size: 8"))
        for run in (changed, simdist.run("stopped", "edited", steps=1, progress=False)):
            assert run.parameters["model.layers.1.input_layernorm.weight"].shape == (8,)

    def test_ray_actors_receive_it(self, stopped, tmp_path, monkeypatch):
        monkeypatch.setattr("simdist._src.engines.ray.runtime_env._was_uploaded", lambda: False)  # asks the actor's Ray
        self.edit_model(tmp_path, hidden_act="relu")
        inputs = pickle.loads(pickle.dumps(DriverInputs.from_scenario(stopped.scenario, None)))
        assert inputs.load_scenario().workload.load_config().hidden_act == "silu"

    @pytest.mark.parametrize(
        ("config", "named"),
        [({"attn_implementation": "owner/kernel"}, "owner/kernel"), ({"model_type": "none"}, "environment.json")],
    )
    def test_invalid_one_is_rejected(self, stopped, config, named):
        file = stopped.folder / "environment.json"
        environment = read_json(file)
        environment["model"]["config"] |= config
        file.write_text(json.dumps(environment))
        with pytest.raises(InputError, match=named):
            simdist.resume("stopped", progress=False)
