"""The migration gives stored settings every current key, with the values that their runs were trained with."""

import copy
import json
import shutil

import pytest

import simdist
from simdist import Scenario, Sweep
from simdist._src.base.files.folder_format import FORMAT_VERSION, dump_settings
from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.loading import load, read_data
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.added_keys import add_missing_keys, adopt_added_keys
from simdist._src.runs.storage.migration.changed_defaults import find_former_defaults
from simdist._src.runs.storage.migration.records import infer_timing_revision
from simdist._src.runs.storage.migration.settings import infer_settings_format
from simdist._src.runs.storage.migration.steps import upgrade_environment, upgrade_settings
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.storage.schemas import read_unmigrated_yaml, read_yaml
from simdist.errors import InputError
from simdist.optimizers import SAM, OrthDion
from tests.compat.archives import list_releases, locate_fixtures
from tests.compat.make_folders import RELEASES, SCENARIO
from tests.compat.test_released_settings import RELEASED

#: The fixtures store these relative to the working directory.
PATH_KEYS = {
    "workload.model",
    "workload.corpus",
    "workload.tokenizer",
    "losses.file",
    "network.trace.path",
    "compute.profile",
}
RELEASE_BY_FORMAT = {1: "b096ffa", 2: "2592e72", 3: "02774dd4", 4: "f1ff3b83", 7: "9063c07c"}


class Inheriting(OrthDion):
    pass


def read_stored(version):
    return read_unmigrated_yaml(locate_fixtures(RELEASE_BY_FORMAT[version]) / "folders/run/scenario.yaml")


def edit_stored(version, changes):
    stored = read_stored(version)
    for key, value in changes.items():
        section, _, name = key.rpartition(".")
        (stored[section] if section else stored)[name] = value
    return stored


@pytest.mark.slow(quick=3)
@pytest.mark.parametrize("release", list_releases())
@pytest.mark.filterwarnings("ignore")
def test_every_stored_scenario_gets_exactly_the_keys_that_are_saved_now(release):
    for file in locate_fixtures(release).rglob("scenario.yaml"):
        upgraded = read_yaml(file)
        saved = validate_settings(LaunchSettings if "launch" in upgraded else Scenario, upgraded).to_dict()
        before, after = (flatten_config(settings) for settings in (upgraded, saved))
        assert before.keys() == after.keys(), file
        assert {key for key in before if before[key] != after[key]} <= PATH_KEYS, file


@pytest.mark.parametrize(
    ("kind", "key", "selector"),
    [
        ("optimizer", "optimizer", "name"),
        ("workload", "workload", "name"),
        ("schedule", "schedule", "name"),
        ("gradient compression", "compression", "name"),
        ("topology", "network", "topology"),
        ("overlap policy", "overlap", "policy"),
    ],
)
def test_added_keys_have_the_values_that_the_release_assumed(kind, key, selector):
    for name in RELEASED["names"][kind]:
        settings = {key: {selector: name}}
        add_missing_keys(settings)
        defaults = RELEASED["defaults"][f"{kind}:{name}"] | {selector: name}
        # Only format 1 lacks these two, and its methods differed from the later defaults.
        defaults |= {
            key: value for key, value in {"left_side": "columns", "bias_correction": True}.items() if key in defaults
        }
        defaults |= {"trace_layouts": False, "matrices": "shard"}  # what the releases before 0.10.0 did
        assert settings[key].items() <= defaults.items(), name


@pytest.mark.parametrize("version", RELEASE_BY_FORMAT)
def test_format_of_a_file_without_a_version_is_inferred(version):
    stored = read_stored(version)
    assert infer_settings_format(stored) == infer_settings_format({"base": stored}) == version


def test_hand_written_and_current_settings_are_left_alone():
    saved = Scenario.from_dict(SCENARIO).to_dict()
    shortened = {key: value for key, value in saved.items() if key != "compute"} | {"mesh": {}}
    for settings in (SCENARIO, saved):
        assert upgrade_settings(settings) == settings
    assert upgrade_settings(parse_yaml(dump_settings(shortened), "a test")) == shortened


@pytest.mark.parametrize(
    ("version", "changes", "expected"),
    [
        (1, {"network.host_bandwidth": "3Mbit/s"}, {"network.host_bandwidth_shared": "3Mbit/s"}),
        (1, {"network.collectives": "nccl(bandwidth=1Gbit/s, gpu=a100)"}, {"network.collectives": "nccl(gpu=a100)"}),
        (7, {"network.collectives": "nccl", "compute.device": "l4"}, {"network.collectives": "nccl(gpu=h100)"}),
        (7, {"network.collectives": "ring", "compute.device": "l4"}, {"network.collectives": "ring"}),
        (
            7,
            {"network.collectives": "nccl(gpu=a100)", "compute.device": "l4"},
            {"network.collectives": "nccl(gpu=a100)"},
        ),
        (7, {"network.collectives": "nccl", "compute.device": "h200"}, {"network.collectives": "nccl"}),
        (1, {"optimizer": {"name": "normuon", "kernel": "svd"}}, {"optimizer.coefficients": "jordan"}),
        (
            1,
            {"workload": {"name": "byte_gpt", "batch": 12, "validation_batches": 3, "corpus": "file:a"}},
            {"workload.validation_batches": 5, "workload.parts": "joined"},
        ),
        (
            1,
            {"compression.shards": {"name": "powersgd", "alternate": True, "min_rate": 2}},
            {"compression.shards.min_rate": 4, "compression.shards.matrices": "shard"},
        ),
        (
            2,
            {"workload": {"name": "byte_gpt", "batch": 12, "validation_batches": 3}},
            {"workload.validation_batches": 3},
        ),
        (
            2,
            {"workload": {"name": "module", "split": {"a": 3}}},
            {"workload.split.a.count": 3, "workload.split.a.dim": 0},
        ),
        (2, {"workload": {"name": "transformers", "model": "a/BART"}}, {"workload.config.is_encoder_decoder": False}),
        (3, {"workload": {"name": "module", "split": {"a": 3}}}, {"workload.split.a": 3, "compute.software": None}),
        (3, {"workload": {"name": "transformers", "corpus": "file:a"}}, {"workload.average_tokens": False}),
        (3, {"workload": {"name": "transformers", "corpus": "stdlib"}}, {"workload.average_tokens": True}),
        (4, {"workload": {"name": "transformers", "corpus": "file:a"}}, {"workload.average_tokens": True}),
        (4, {}, {"compute.software": "unknown", "compute.uses_mfu": False, "mesh.send_padding": None}),
        (4, {"wire.factors": "int8"}, {"mesh.send_padding": True}),
        (4, {"optimizer.factor_codec": "int4"}, {"mesh.send_padding": True}),
        (
            7,
            {"wire.factors": "int8", "compute.software": "fused"},
            {"mesh.send_padding": None, "compute.software": "fused"},
        ),
        (7, {"compute.software": "fused", "compute.fit": 2}, {"compute.software": "unknown"}),
        (7, {"compute.mfu": 0.3}, {"compute.uses_mfu": True}),
        (
            7,
            {"compute.groups": [{"device": "a100"}]},
            {"compute.groups": [{"device": "a100", "peak_flops": None, "peak_memory": None}]},
        ),
        (7, {"mesh.send_padding": "shards"}, {"mesh.send_padding": True}),
        (7, {"mesh.send_padding": "shards", "mesh.replicas": 2}, {"mesh.send_padding": None}),
        (7, {"schedule": {"name": "diloco", "outer": {"name": "orth_dion"}}}, {"schedule.outer.form": "paper"}),
    ],
)
def test_step_keeps_the_meaning(version, changes, expected):
    stored = edit_stored(version, changes)
    original = copy.deepcopy(stored)
    assert expected.items() <= flatten_config(upgrade_settings(stored)).items()
    assert stored == original


def test_stored_sweep_loses_the_removed_keys_and_keeps_its_partial_sections():
    overrides = {"compute.fit": 3, "network": {"ideal_owners": True}, "optimizer": {"name": "muon", "lr": 0.1}}
    upgraded = upgrade_settings({"base": read_stored(7), "methods": {"Muon": overrides}})
    assert upgraded["methods"] == {"Muon": {"network": {}, "optimizer": {"name": "muon", "lr": 0.1}}}


def test_swept_sections_of_the_first_format_keep_their_meaning():
    powersgd = {"name": "powersgd", "alternate": True, "min_rate": 2}
    over = {"optimizer": [{"name": "dion"}], "compression.replicas": [powersgd], "seed": [0]}
    upgraded = upgrade_settings({"base": read_stored(1), "over": over})["over"]
    assert (upgraded["optimizer"][0]["left_side"], upgraded["compression.replicas"][0]["min_rate"]) == ("columns", 4)


def test_former_mesh_of_a_resumed_run_has_the_current_keys():
    sections = {"mesh": read_stored(7)["mesh"], "compute": {"fit": 3, "mfu": 0.5}}
    [change] = upgrade_environment({"format_version": 7, "mesh_changes": [{"sections": sections}]})["mesh_changes"]
    assert change["sections"] == {"mesh": Scenario.from_dict(SCENARIO).to_dict()["mesh"], "compute": {"mfu": 0.5}}


@pytest.mark.parametrize(
    ("versions", "changes", "expected"),
    [
        (["0.9.0"], {}, 2),
        (["0.8.0"], {}, 1),
        (["0.8.0", "0.9.0"], {}, 2),
        (["0.9.0"], {"compute.fit": 3}, 1),
        (["0.9.0"], {"network.ideal_owners": True}, 1),
    ],
)
def test_timing_revision_follows_the_last_release_and_the_former_models(versions, changes, expected):
    first, *resumed = [{"versions": {"simdist": version}} for version in versions]
    assert infer_timing_revision(first | {"resumed": resumed}, edit_stored(7, changes)) == expected


def test_saved_scenario_of_the_first_format_repeats_its_result(tmp_path):
    summary = simdist.run(load(str(locate_fixtures("b096ffa") / "saved_dion.yaml")), out=tmp_path / "run").summary
    assert summary["final_val_loss"] == pytest.approx(9.540558, rel=1e-6)  # measured with b096ffa


def test_saved_text_has_its_version_and_a_newer_one_is_refused(tmp_path):
    scenario = Scenario.from_dict(SCENARIO)
    saved = parse_yaml(scenario.to_yaml(), "a test")
    assert saved == {"format_version": FORMAT_VERSION, **scenario.to_dict()}
    assert Scenario.from_dict(saved) == scenario
    (tmp_path / "copy.yaml").write_text(dump_yaml(saved | {"format_version": FORMAT_VERSION + 1}))
    with pytest.raises(InputError, match="upgrade simdist"):
        read_data(str(tmp_path / "copy.yaml"))


def test_only_sections_of_the_same_class_adopt_keys():
    current = [{"name": "mine.py:A", "form": "momentum"}, 1]
    stored = [{"name": "mine.py:B"}, {"name": "mine.py:A"}, 2]
    assert adopt_added_keys(stored, current) == [{"name": "mine.py:B"}, {"name": "mine.py:A", "form": "paper"}, 2]


def store_as_format_7(folder):
    """Rewrite the settings of a sweep of ``Inheriting`` as format 7 stored them."""
    for file in (folder / "sweep.yaml", *folder.glob("*/scenario.yaml")):
        text = file.read_text().replace(f"format_version: {FORMAT_VERSION}\n", "").replace("uses_mfu: false", "fit: 4")
        lines = [line for line in text.splitlines(True) if not line.strip().startswith(("form:", "factor_"))]
        file.write_text("".join(lines))
    for file in folder.glob("*/environment.json"):
        file.write_text(
            json.dumps({key: x for key, x in json.loads(file.read_text()).items() if key != "scenario_sha256"})
        )


def test_sweep_of_a_users_subclass_is_extended_although_it_has_inherited_keys(tmp_path):
    base = Scenario.from_dict(SCENARIO | {"optimizer": Inheriting(lr=0.02, rank=4)})
    [first] = simdist.sweep(Sweep(base=base, over={"seed": [0]}), out=tmp_path, progress=False)
    store_as_format_7(tmp_path)
    simdist.sweep(Sweep(base=base, over={"seed": [0, 1]}), out=tmp_path, progress=False)
    old, new = find_runs([tmp_path])
    assert old.summary == first.summary
    assert old.scenario | {"seed": 1} == new.scenario
    changed = Scenario.from_dict(SCENARIO | {"optimizer": Inheriting(lr=0.02, rank=4, factor_feedback=False)})
    with pytest.raises(InputError, match="factor_feedback"):
        simdist.sweep(Sweep(base=changed, over={"seed": [0]}), out=tmp_path, progress=False)


@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_sweep_finds_its_runs_under_other_folder_names(tmp_path):
    folder = shutil.copytree(locate_fixtures(RELEASES[-1]) / "folders/sweep", tmp_path / "sweep")
    (folder / "seed=1").rename(folder / "seed=1-0a1b2c")
    runs = simdist.sweep(str(folder), out=folder, progress=False)
    assert [run.folder.name for run in runs] == ["seed=0", "seed=1-0a1b2c"]


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"name": "lion", "betas": [0.9, 0.95], "eps": 1e-8}, "adamw"),
        ({"name": "sgd", "betas": [0.9, 0.95], "eps": 1e-8}, "adamw"),
        ({"name": "sgd", "momentum": 0.9}, "sgd"),
        ({"name": "mine.py:Mine", "betas": [0.9, 0.95], "eps": 1e-8}, "mine.py:Mine"),
    ],
)
def test_an_auxiliary_adamw_under_another_name_stays_adamw(stored, expected):
    settings = {"format_version": 7, "schedule": {"outer": {"auxiliary": stored}}}
    assert upgrade_settings(settings)["schedule"]["outer"]["auxiliary"]["name"] == expected


@pytest.mark.parametrize(
    ("base", "added"),
    [
        ({"name": "sgd"}, {}),
        ({"name": "dion", "rank": 2}, {"left_factor": "householder", "auxiliary": {"lr": 0.001}}),
        (
            {"name": "muon", "form": "gather", "auxiliary": {"eps": 0.1}},
            {"ns_dtype": "same", "auxiliary": {"eps": 0.1, "lr": 0.001}},
        ),
    ],
)
def test_the_base_of_sam_gets_every_key_with_its_former_defaults(base, added):
    stored = {"format_version": 7, "optimizer": {"name": "sam", "lr": 0.1, "base": base}}
    former, given = (flatten_config({"base": SAM(lr=0.1, base=one).base}) for one in (base | added, base))
    assert flatten_config({"base": upgrade_settings(stored)["optimizer"]["base"]}) == former
    assert given | find_former_defaults(former, given, 1e9, 7) == former


@pytest.mark.parametrize(
    ("section", "key", "former"),
    [
        ({}, "evaluation.every", 0),
        ({}, "overlap.policy", "none"),
        ({}, "overlap.buckets", 8),
        ({"workload": {"name": "transformers", "model": "gpt2"}}, "workload.trace_layouts", False),
        ({"optimizer": {"name": "muon", "lr": 0.1}}, "optimizer.auxiliary.lr", 0.001),
        ({"optimizer": {"name": "muon", "lr": 0.1}}, "optimizer.form", "owner"),
        ({"optimizer": {"name": "muon", "lr": 0.1}}, "optimizer.ns_dtype", "same"),
        ({"optimizer": {"name": "orth_dion", "lr": 0.1, "rank": 2}}, "optimizer.left_factor", "householder"),
        ({"compression": {"replicas": {"name": "powersgd", "rank": 1}}}, "compression.replicas.matrices", "shard"),
    ],
)
def test_a_former_default_is_recognized_where_a_scenario_has_the_current_one(section, key, former):
    base = {
        "steps": 1,
        "workload": {"name": "teacher"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "mesh": {"replicas": 2},
    }
    current = flatten_config(Scenario.from_dict(base | section).to_dict())
    stored = current | {key: former}
    assert find_former_defaults(stored, current, 1e9, 7) == {key: former}
    assert find_former_defaults(current, stored, 1e9, 7) == {}


def test_an_imported_base_of_sam_is_not_loaded(tmp_path):
    (tmp_path / "mine.py").write_text(f"open({str(tmp_path / 'loaded')!r}, 'w').close()")
    name = f"{tmp_path}/mine.py:Mine"
    for base in (name, {"name": name}, {"name": "sam", "base": name}):
        optimizer = {"name": "sam", "lr": 0.1, "base": base}
        assert upgrade_settings({"format_version": 7, "optimizer": optimizer}) == {"optimizer": optimizer}
    assert not (tmp_path / "loaded").exists()


@pytest.mark.parametrize(("link", "expected"), [({}, "*"), ({"link": None}, "*"), ({"link": "*wan*"}, "*wan*")])
def test_a_stored_trace_keeps_its_links(link, expected):
    stored = {"format_version": 7, "network": {"trace": {"path": "trace.csv", **link}}}
    assert upgrade_settings(stored)["network"]["trace"]["link"] == expected


@pytest.mark.parametrize(("name", "expected"), [("muon", 0.0), ("adadion_v3", 0.1)])
def test_an_auxiliary_weight_decay_that_had_no_effect_is_dropped(name, expected):
    stored = {"format_version": 7, "optimizer": {"name": name, "auxiliary": {"weight_decay": 0.1}}}
    assert upgrade_settings(stored)["optimizer"]["auxiliary"]["weight_decay"] == expected
