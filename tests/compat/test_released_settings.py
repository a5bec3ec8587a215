"""The keys, defaults, names and flags of the latest release remain, except for those that the changelog lists."""

import json

import pytest

from simdist import Scenario
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario.loading import load_sweep, override
from simdist._src.runs.sweep.runner import expand_sweep
from simdist.network import RailOptimised
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import RELEASES
from tests.compat.settings_snapshot import REQUIRED, take_snapshot

RELEASED = json.loads((locate_fixtures(RELEASES[-1]) / "settings.json").read_text())
REMOVED_KEYS = set()
CHANGED_DEFAULTS = {"validation_batches", "name", "block"}
BASE = {
    "steps": 1,
    "workload": {"name": "teacher"},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "mesh": {"shards": 4},
    "network": {"workers_per_host": 2, "host_bandwidth_shared": "1Mbit/s"},
}


@pytest.fixture(scope="module")
def current():
    return take_snapshot()


@pytest.mark.slow
@pytest.mark.parametrize("part", ["names", "flags", "choices"])
def test_nothing_is_removed(current, part):
    for key, values in RELEASED[part].items():
        if key.rpartition(".")[2] not in REMOVED_KEYS:
            assert set(values) <= set(current[part][key]), key


def test_only_the_listed_defaults_have_changed_and_new_keys_are_optional(current):
    changed = set()
    for path, released in RELEASED["defaults"].items():
        defaults = current["defaults"][path]
        assert released.keys() - defaults.keys() <= REMOVED_KEYS, path
        for key, default in defaults.items():
            if key not in released:
                assert default != REQUIRED, (path, key)
            elif released[key] not in (REQUIRED, default):
                changed.add(key)
    assert changed == CHANGED_DEFAULTS


def test_unnamed_optimizer_time_covers_everything_outside_the_passes(tmp_path):
    (tmp_path / "profile.yaml").write_text("optimizer: 1.5ms")
    profile = read_profile(str(tmp_path / "profile.yaml"))
    step = tuple((ComputeOp(1.0, purpose=purpose),) for purpose in ("forward", "grad_reduce", "optimizer"))
    assert list(ComputeModel(1.0, (1.0,), profile=profile.seconds).step_seconds(step).values()) == [1, 0.75e-3, 0.75e-3]
    assert profile.list_unmeasured([], "muon") == []


@pytest.fixture
def base_file(tmp_path):
    (tmp_path / "base.YAML").write_text(dump_yaml(BASE))
    return str(tmp_path / "base.YAML")


def test_a_key_of_a_fixed_section_can_be_varied(base_file):
    sweep = load_sweep(base_file, ["network={topology: ring}"], ["network.latency=1,2"])
    networks = [point.scenario.network for point in expand_sweep(sweep)]
    assert [(each.topology, each.latency) for each in networks] == [("ring", 1), ("ring", 2)]


@pytest.mark.slow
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


def test_workers_can_share_a_gpu():
    with pytest.warns(UserWarning, match="server_size"):
        assert RailOptimised(workers_per_host=2).hosts_needed(4) == 2
