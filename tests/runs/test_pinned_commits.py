"""A command resolves a revision once, and a sweep's nodes share one start. No test here loads transformers."""

import pickle
import sys
from types import ModuleType

import pytest
import torch

from simdist import Scenario
from simdist._src.models.hugging_face import hash_model_files
from simdist._src.runs.input_consistency import DriverInputs
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.start_state import StartState, check_commits, list_libraries, pin_commits
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.sweep import shared_starts
from simdist._src.runs.sweep.runner import Point
from simdist._src.runs.sweep.stored_starts import check_stored_starts
from simdist._src.runs.user_code import watch_user_code
from simdist.errors import InputError
from tests.runs.test_start_state import DISK, make_scenario

OLD = "a" * 40
NEW = "b" * 40


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """A function that puts a commit with one file into an offline cache, and points a branch to it."""
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    def add(name, branch, commit, file="config.json"):
        folder = tmp_path / f"models--lab--{name}"
        for path, text in ((folder / "snapshots" / commit / file, "{}"), (folder / "refs" / branch, commit)):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    return add


def test_a_revision_is_resolved_once_per_command_and_reaches_the_nodes(publish, monkeypatch):
    monkeypatch.setattr("simdist._src.engines.ray.runtime_env._was_uploaded", lambda: False)
    workload = {"name": "transformers", "model": "lab/base", "revision": "dev", "tokenizer": "lab/words"}
    scenario = Scenario(workload=workload, optimizer={"name": "sgd", "lr": 0.1})
    publish("base", "dev", OLD)
    publish("words", "main", NEW, "tokenizer.json")
    with watch_user_code():
        pinned = pin_commits(scenario)
        publish("base", "dev", NEW)
        assert pin_commits(scenario).workload.commits == {"lab/base": OLD, "lab/words": NEW}
    assert pin_commits(scenario).workload.commits["lab/base"] == NEW
    assert pinned == scenario
    inputs = pickle.loads(pickle.dumps(DriverInputs.from_scenario(override(pinned, {"workload.batch": 1}), None)))
    received = pin_commits(inputs.load_scenario()).workload
    assert (received._revision, received._tokenizer_revision) == (OLD, NEW)
    assert not override(pinned, {"workload.revision": "main"}).workload.commits


def test_new_points_of_a_sweep_take_the_commit_of_its_stored_runs(publish, tmp_path):
    scenario = Scenario(workload={"name": "transformers", "model": "lab/base"}, optimizer={"name": "sgd", "lr": 0.1})
    model = {"settings": scenario.workload.model_settings, "config": {}, "commits": {"lab/base": OLD}}
    (tmp_path / "out" / "first").mkdir(parents=True)
    Recorder(tmp_path / "out" / "first").begin(scenario.to_yaml(), {"model": model})
    publish("base", "main", NEW)
    with watch_user_code():
        check_stored_starts(tmp_path / "out", {"second": scenario}, ())
        assert pin_commits(scenario).workload.commits == {"lab/base": OLD}


def test_a_node_without_the_commit_is_named(publish):
    publish("base", "main", OLD)
    check_commits({"lab/base": OLD}, "node B")
    with pytest.raises(InputError, match=f"lab/base.*{NEW}.*node B"):
        check_commits({"lab/base": NEW}, "node B")


def test_only_the_files_that_a_model_loads_are_hashed(tmp_path):
    for name in ("config.json", "model.safetensors", "README.md", "training_args.bin"):
        (tmp_path / name).write_text(name)
    hashes = hash_model_files(str(tmp_path), with_weights=True)
    assert sorted(hashes) == ["config.json", "model.safetensors"]
    assert len({*hashes.values()}) == 2
    assert [*hash_model_files(str(tmp_path), with_weights=False)] == ["config.json"]


@pytest.fixture
def move_to(monkeypatch):
    """A function that makes this process a new one on the named node, where Ray's tasks then run."""

    def run_here(jobs, into, *args, **kwargs):
        return [(job.name, job.fill(into / job.name)) for job in jobs]

    def move(node):
        for module in ("runs.sweep.shared_starts", "runs.input_consistency"):
            monkeypatch.setattr(f"simdist._src.{module}.format_node_name", lambda: node)
        monkeypatch.setattr(shared_starts, "get_node_id", lambda: node)
        monkeypatch.setattr(shared_starts, "_built", {})
        monkeypatch.setattr("simdist._src.runs.start_state.is_built_again", lambda scenario: False)

    monkeypatch.setattr("simdist._src.engines.ray.runtime_env._was_uploaded", lambda: False)
    monkeypatch.setattr("simdist._src.engines.ray.tasks.run_folder_jobs", run_here)
    # A real node is a new process, which has not imported the files that earlier tests have edited.
    monkeypatch.setattr("simdist._src.runs.input_consistency._user_module_files", set)
    return move


@pytest.mark.parametrize(("key", "value", "named"), [("weight", 3.0, "node A.*frozen"), ("examples", 33, "the data")])
def test_a_node_compares_itself_before_a_point_of_another_seed(move_to, monkeypatch, key, value, named):
    scenarios = {"too long": make_scenario(steps=10**15), "first": make_scenario(), "second": make_scenario(seed=1)}
    move_to("node A")
    starts, failures = shared_starts.find_starts([Point(name, {}, one) for name, one in scenarios.items()])
    assert [*failures] == ["too long"], failures
    inputs = shared_starts.pack_inputs(scenarios["second"], starts["second"])
    move_to("node B")
    assert shared_starts.load_checked(inputs, starts["second"]).seed == 1
    move_to("node C")
    monkeypatch.setitem(DISK, key, value)
    with pytest.raises(InputError, match=named) as caught:
        shared_starts.load_checked(inputs, starts["second"])
    assert "node C" in str(caught.value)


def test_the_library_of_a_later_points_optimizer_is_compared_with_the_drivers(move_to, monkeypatch):
    library = ModuleType("updates")
    vars(library).update(__version__="1.0", Descent=type("Descent", (torch.optim.SGD,), {"__module__": "updates"}))
    monkeypatch.setitem(sys.modules, "updates", library)
    first = make_scenario(workload="teacher")
    second = make_scenario(workload="teacher", optimizer={"name": "updates:Descent", "lr": 0.1})
    move_to("node A")
    starts, _ = shared_starts.find_starts([Point("first", {}, first), Point("second", {}, second)])
    inputs = shared_starts.pack_inputs(second, starts["second"])
    library.__version__ = "1.1"
    with pytest.raises(InputError, match=r"updates 1\.0 on the driver; updates 1\.1 on node A"):
        shared_starts.load_checked(inputs, starts["second"])


def test_a_driver_that_builds_is_the_reference_for_every_node(move_to, monkeypatch):
    scenario = make_scenario(engine={"driver_builds": True})
    points = [Point("too long", {}, override(scenario, {"steps": 10**15})), Point("only", {}, scenario)]
    move_to("node A")
    starts, failures = shared_starts.find_starts(points)
    assert [*failures] == ["too long"]
    inputs = shared_starts.pack_inputs(scenario, starts["only"])
    monkeypatch.setitem(DISK, "weight", 3.0)
    with pytest.raises(InputError, match=r"node A than on the driver.*frozen"):
        shared_starts.load_checked(inputs, starts["only"])


def test_transformers_is_compared_before_a_node_builds_its_model():
    scenario = Scenario(workload={"name": "transformers", "model": "lab/base"}, optimizer={"name": "sgd", "lr": 0.1})
    assert "transformers" in list_libraries(scenario)
    assert "transformers" not in list_libraries(make_scenario(workload="teacher"))


def test_a_stored_start_keeps_the_arithmetic_of_the_node_that_built_it():
    environment = {"arithmetic": {"cpu": "driver"}, **StartState("node", {}, {}, {}, {"cpu": "node"}).to_environment()}
    assert StartState.from_environment(environment).arithmetic == {"cpu": "node"}
