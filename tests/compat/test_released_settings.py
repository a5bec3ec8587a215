"""Keys, defaults, names, flags and output fields of every release keep working."""

import json

import pytest

import simdist
from simdist import Scenario
from simdist.communication.algorithms import collectives_named
from simdist.communication.algorithms.double_binary_tree import DoubleBinaryTree
from simdist.communication.descriptors import ComputeOp
from simdist.compat.scenarios import upgrade_stored_scenario
from simdist.errors import InputError
from simdist.files.yaml_io import dump_yaml
from simdist.network import RailOptimised, Star
from simdist.planner.core import plan
from simdist.runs.sweep.runner import expand_sweep
from simdist.scenario.loading import load, load_sweep, override, read_data
from simdist.timing.compute.profiles import read_profile
from simdist.timing.compute.roofline import ComputeModel
from tests.compat.archives import find_in_releases, locate_fixtures
from tests.compat.settings_snapshot import REQUIRED, find_settings, import_modules, take_snapshot

RELEASES = {release: json.loads(file.read_text()) for release, file in find_in_releases("settings.json").items()}
SAVED = str(locate_fixtures("b096ffa") / "saved_dion.yaml")  # the scenario.yaml of a run of that release
BASE = {
    "steps": 1,
    "workload": {"name": "teacher"},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "mesh": {"shards": 4},
    "network": {"workers_per_host": 2, "host_bandwidth_shared": "1Mbit/s"},
}
#: The default software has a new name and the same times; see test_default_has_the_times_of_the_former_default.
RENAMED_DEFAULTS = {"Scenario.compute": {"software": "unknown", "fit": 4}}
DEPRECATED_VALUES = {"host_bandwidth": "3Mbit/s", "bandwidth": "1Gbit/s", "islands": (0, 0, 1, 1)}


@pytest.fixture(scope="module")
def current():
    return take_snapshot()


@pytest.fixture
def base_file(tmp_path):
    (tmp_path / "base.YAML").write_text(dump_yaml(BASE))
    return str(tmp_path / "base.YAML")


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("part", ["names", "flags", "choices"])
def test_nothing_is_removed(current, release, part):
    for key, values in RELEASES[release][part].items():
        assert set(values) <= set(current[part][key]), key


@pytest.mark.parametrize("release", RELEASES)
def test_defaults_are_unchanged(current, release):
    for path, released in RELEASES[release]["defaults"].items():
        expected = released | RELEASES["2592e72"]["defaults"].get(path, {})  # it wins where it differs from b096ffa
        expected |= RENAMED_DEFAULTS.get(path, {})
        for key, default in current["defaults"][path].items():
            if key not in expected:
                assert default != REQUIRED, (path, key)
            elif expected[key] != REQUIRED:
                assert default == expected[key], (path, key)


@pytest.mark.filterwarnings("ignore:network.host_bandwidth_shared has no effect")
def test_every_released_key_is_accepted():
    _, classes = find_settings(list(import_modules()))
    required = {"regions": {"a": 2}, "dims": [2, 2], "path": "graph.yaml", "radius": 0.5}
    for snapshot in RELEASES.values():
        for path, defaults in snapshot["defaults"].items():
            for key in defaults.keys() - classes[path].model_fields.keys():
                arguments = {name: required.get(name, 2) for name, value in defaults.items() if value == REQUIRED}
                with pytest.warns(FutureWarning, match=key):
                    classes[path](**arguments, **{key: DEPRECATED_VALUES[key]})


def test_host_bandwidth_is_the_shared_bandwidth(base_file):
    expected = Star(workers_per_host=2, host_bandwidth_shared=3e6)
    section = {"workers_per_host": 2, "host_bandwidth": "3Mbit/s"}
    for build in (
        lambda: Star(**section),
        lambda: Star(workers_per_host=2).model_copy(update={"host_bandwidth": 3e6}),
        lambda: Scenario.from_dict({**BASE, "network": section}).network,
        lambda: load(base_file, ["network.host_bandwidth=3Mbit/s"]).network,
        lambda: expand_sweep(load_sweep(base_file, [], ["network.host_bandwidth=2Mbit/s,3Mbit/s"]))[1].scenario.network,
    ):
        with pytest.warns(FutureWarning, match="host_bandwidth_shared") as caught:
            assert build() == expected
        assert caught[0].filename == __file__
    with pytest.warns(FutureWarning):
        assert expected.host_bandwidth == 3e6
    assert load(base_file, ["network.host_bandwidth=null"]).network.host_bandwidth_shared is None


def test_two_spellings_conflict(base_file):
    with pytest.raises(InputError, match="host_bandwidth_shared"):
        Scenario.from_dict({**BASE, "network": {**BASE["network"], "host_bandwidth": 1e9}})
    with pytest.raises(InputError, match="host_bandwidth_shared"):
        load_sweep(base_file, ["network.host_bandwidth=1e9"], ["network.host_bandwidth_shared=1e6,1e7"])


def test_deprecated_collective_arguments():
    with pytest.warns(FutureWarning):
        assert Star(collectives="nccl(bandwidth=1Gbit/s, gpu=a100)") == Star(collectives="nccl(gpu=a100)")
    with pytest.warns(FutureWarning):
        assert collectives_named("nccl(bandwidth=1Gbit/s)") == collectives_named("nccl")
    with pytest.warns(FutureWarning):
        assert DoubleBinaryTree(islands=(0, 0, 1)) == DoubleBinaryTree(homes=(0, 0, 1), cards=(0, 0, 0))


def test_unnamed_optimizer_time_covers_everything_outside_the_passes(tmp_path):
    (tmp_path / "profile.yaml").write_text("optimizer: 1.5ms")
    with pytest.warns(FutureWarning, match="optimizer"):
        profile = read_profile(str(tmp_path / "profile.yaml"))
    step = tuple((ComputeOp(1.0, purpose=purpose),) for purpose in ("forward", "grad_reduce", "optimizer"))
    assert list(ComputeModel(1.0, (1.0,), profile=profile.seconds).step_seconds(step).values()) == [1, 0.75e-3, 0.75e-3]
    assert profile.list_unmeasured([], "muon") == []


def test_workers_can_share_a_gpu():
    with pytest.warns(UserWarning, match="server_size"):
        assert RailOptimised(workers_per_host=2).hosts_needed(4) == 2


def test_a_key_of_a_fixed_section_can_be_varied(base_file):
    sweep = load_sweep(base_file, ["network={topology: ring}"], ["network.latency=1,2"])
    networks = [point.scenario.network for point in expand_sweep(sweep)]
    assert [(each.topology, each.latency) for each in networks] == [("ring", 1), ("ring", 2)]


def test_saved_scenario_repeats_the_released_result(tmp_path):
    summary = simdist.run(load(SAVED), out=tmp_path / "run").summary
    # measured with b096ffa
    assert summary["sent_bytes_total"] == 17280
    assert summary["final_val_loss"] == pytest.approx(9.540558, rel=1e-6)
    assert summary["simulated_seconds"] == pytest.approx(4.32, rel=1e-3)


@pytest.mark.parametrize(
    ("path", "changes", "expected"),
    [
        ("optimizer:onebit_adam", {"lr": 0.1, "warmup_steps": 1}, {"bias_correction": True, "codec": "sign"}),
        ("optimizer:normuon", {"lr": 0.1, "kernel": "svd"}, {"convention": "sum"}),
        ("workload:byte_gpt", {"batch": 16, "validation_batches": 8}, {"validation_batches": 16}),
    ],
)
def test_saved_sections_keep_their_meaning(path, changes, expected):
    section = path.partition(":")[0]
    saved = read_data(SAVED) | {section: RELEASES["b096ffa"]["defaults"][path] | changes}
    resolved = Scenario.from_dict(saved).to_dict()
    assert expected.items() <= resolved[section].items()
    assert Scenario.from_dict(upgrade_stored_scenario(saved)).to_dict() == resolved == upgrade_stored_scenario(resolved)


def test_plan_has_the_released_memory_fields():
    memory = plan(Scenario.from_dict(BASE)).to_dict()["memory"]
    assert (memory["gradients_bytes"], memory["unsharded_bytes"]) == (400, 1600)  # as in b096ffa
    workload = {"name": "byte_gpt", "depth": 2}
    memory = plan(Scenario.from_dict({**BASE, "workload": workload})).to_dict()["memory"]
    assert memory["total_bytes"] == memory["in_use_bytes"]["none"]
    assert memory["total_with_checkpointing_bytes"] == memory["in_use_bytes"]["full"]
    assert 0 < memory["checkpointed_activations_bytes"] < memory["activations_bytes"] < memory["total_bytes"]


@pytest.mark.parametrize("key", ["name", "label"])
def test_unicode_spaces_become_plain_spaces(key):
    assert getattr(override(Scenario.from_dict(BASE), {key: "my\u00a0top\u202f1\u200b"}), key) == "my top 1"
