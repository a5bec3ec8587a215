"""With a cluster's address, a node holds the run's model, and the results are those of one process."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import ray
import torch
from safetensors.torch import load_file

import simdist
from simdist import Scenario
from simdist._src.engines.ray import actors, remote_object
from simdist._src.engines.ray.cluster import is_in_task
from simdist._src.engines.ray.engine import RayEngine
from simdist._src.engines.ray.file_transfer import CHUNK_BYTES
from simdist._src.engines.ray.runtime_env import PortableConfig
from simdist._src.runs import builders, host_choice, remote_job_host, runner
from simdist.errors import InputError
from tests.compat.test_checkpoints import copy_run

pytestmark = pytest.mark.usefixtures("warm_actors")

ADDRESS = "127.0.0.1:1"  # never contacted, because the shared Ray is connected already
MODEL = """
import os
import torch

def make_model():
    if os.environ.get("MISSING_PACKAGE"):
        import missing_package
    return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))

def make_data():
    return torch.utils.data.TensorDataset(torch.randn(64, 2), torch.randn(64, 1))
"""
MEASURED = ("engine", "wall_seconds", "wall_throughput", "peak_rss_bytes", "recoveries")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MODEL)


def describe(kind="teacher", **settings):
    workload = {"name": kind, "batch": 4}
    if kind == "module":
        workload |= {"model": "mine.py:make_model", "dataset": "mine.py:make_data"}
        workload |= {"loss": "torch.nn.functional:mse_loss", "validation_batches": 1}
    plain = {"steps": 4, "workload": workload, "mesh": {"shards": 2}, "optimizer": {"name": "adamw", "lr": 0.1}}
    return Scenario.from_dict(plain | {"checkpoint": {"every": 2, "save_model": True}} | settings)


def place_on_cluster(**engine):
    settings = {"name": "ray", "actors": 2} | engine
    return {"settings": {f"engine.{key}": value for key, value in settings.items()}, "ray_address": ADDRESS}


def forbid_builds(monkeypatch):
    monkeypatch.setattr(builders, "build_workload", None)
    monkeypatch.setattr(RayEngine, "parameters", None)


def assert_same_results(found, expected):
    assert {key: x for key, x in found.summary.items() if key not in MEASURED} == {
        key: x for key, x in expected.summary.items() if key not in MEASURED
    }
    for key in ("data_sha256", "initial", "libraries", "notes"):
        assert found.record.environment[key] == expected.record.environment[key]
    torch.testing.assert_close(found.parameters, expected.parameters, rtol=0, atol=0)
    files = [{x.name: x.read_bytes() for x in run.folder.glob("model/*")} for run in (found, expected)]
    assert files[0] == files[1]


CASES = {
    "module": ("module", {}, None),
    "streamed": ("byte_gpt", {"engine": {"streaming": True}}, None),
    "pipeline": ("byte_gpt", {"mesh": {"stages": 2}, "accumulate": 2, "schedule": "pipeline"}, None),
    "private": ("teacher", {"privacy": {"noise_multiplier": 1, "clip": 1}}, None),
    "stopped": ("teacher", {"mesh": {"replicas": 2}, "schedule": "gossip", "checkpoint": {"every": 1}}, 2),
}


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@pytest.mark.parametrize(("kind", "settings", "stop"), CASES.values(), ids=CASES)
def test_the_driver_builds_nothing_and_gets_the_results_of_one_process(kind, settings, stop, monkeypatch):
    scenario = describe(kind, **settings)
    options = {"on_step": stop and (lambda row: row["step"] == stop), "progress": False}
    expected = simdist.run(scenario, "here", **options)
    forbid_builds(monkeypatch)
    found = simdist.run(scenario, "there", **options, **place_on_cluster(driver_builds=False))
    assert_same_results(found, expected)
    assert_same_results(simdist.load("there"), expected)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("changes", [{"mesh.shards": 4, "workload.batch": 2}, {}], ids=str)
def test_a_node_converts_the_states_of_a_resumed_run(changes, monkeypatch):
    for folder in ("here", "there"):
        simdist.run(describe(steps=2), folder, progress=False)
    expected = simdist.resume("here", steps=4, settings=changes, progress=False)
    forbid_builds(monkeypatch)
    options = place_on_cluster()
    options["settings"] |= changes
    assert_same_results(simdist.resume("there", steps=4, progress=False, **options), expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*deprecated:FutureWarning", "ignore:Resumed under another numerics revision")
@pytest.mark.parametrize("case", ["b096ffa/module-adamw", "2836d68/dion-ddp", "2592e72/gossip", "d2bd25c4/padded-ray"])
def test_a_node_upgrades_the_checkpoints_of_earlier_releases(case, tmp_path, monkeypatch):
    folders = [copy_run(case, tmp_path / place) for place in ("here", "there")]
    expected = simdist.resume(folders[0], settings={"engine": {"name": "inline"}}, progress=False)
    forbid_builds(monkeypatch)
    settings = {"engine": {"name": "ray", "actors": 2, "driver_builds": False}}
    found = simdist.resume(folders[1], settings=settings, ray_address=ADDRESS, progress=False)
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert found.summary[key] == expected.summary[key]
    assert found.record.environment.get("former_padding") == expected.record.environment.get("former_padding")


@pytest.mark.slow
def test_a_command_copies_the_models_file_in_chunks_and_loads_no_tensor(monkeypatch):
    expected = simdist.run(describe(), "here", progress=False)
    forbid_builds(monkeypatch)
    monkeypatch.setattr(remote_job_host._RemoteFinalModel, "read_state", None)
    runner.run(describe(engine={"name": "ray", "actors": 2}), Path("there"), False, ADDRESS)
    torch.testing.assert_close(load_file("there/model/model.safetensors"), expected.parameters, rtol=0, atol=0)
    assert json.loads(Path("there/summary.json").read_text())["params_sha256"] == expected.summary["params_sha256"]


@pytest.mark.slow
@pytest.mark.parametrize("has_the_final_model", [False, True])
def test_a_lost_host_is_replaced(has_the_final_model, monkeypatch):
    expected = simdist.run(describe(), "here", progress=False)
    groups = []
    monkeypatch.setattr(
        remote_object, "ActorGroup", lambda *args, **kw: groups.append(actors.ActorGroup(*args, **kw)) or groups[0]
    )
    killed = []

    def kill_once(*_):
        if not killed:
            killed.append(ray.kill(groups[0]._actors[0]))
            groups[0]._find_dead_actors(60)

    if has_the_final_model:
        write = remote_job_host._RemoteFinalModel.write
        monkeypatch.setattr(remote_job_host._RemoteFinalModel, "write", lambda *a, **kw: kill_once() or write(*a, **kw))
    options = {"on_step": None if has_the_final_model else kill_once, "progress": False}
    found = simdist.run(describe(), "there", **options, **place_on_cluster())
    assert killed
    assert len(found.summary.get("recoveries", [])) == has_the_final_model
    assert_same_results(found, expected)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(
    ("kind", "setting", "driver", "builds", "printed"),
    [
        ("module", None, "able", True, "true"),
        ("module", None, "small", False, "false"),
        ("module", None, "lacks a package", False, "false"),
        ("teacher", None, "able", False, None),
        ("teacher", True, "small", True, None),
    ],
)
def test_the_driver_builds_only_the_users_own_model_and_only_if_it_can(
    kind, setting, driver, builds, printed, monkeypatch, capsys
):
    if driver == "small":
        monkeypatch.setattr(host_choice, "machine_memory", lambda: 8 * 4 * 19 - 1)  # the module has 19 parameters
    if driver == "able":
        monkeypatch.setattr(host_choice, "machine_memory", lambda: 8 * 4 * 19)
    if driver == "lacks a package":
        monkeypatch.setenv("MISSING_PACKAGE", "1")
    scenario = describe(kind, engine={"name": "ray", "driver_builds": setting})
    with host_choice.open_job(scenario, ADDRESS) as (host, _):
        assert (host.outline.start.place == "the driver") == builds
    notice = capsys.readouterr().err
    assert f"engine.driver_builds: {printed}" in notice if printed else not notice


@pytest.mark.slow
def test_an_error_of_the_nodes_validation_leaves_no_folder():
    scenario = describe("module", optimizer={"name": "adamw", "lr": 0.1})
    Path("mine.py").write_text(MODEL.replace("Linear(2, 3)", "Linear(5, 3)"))
    with pytest.raises(InputError, match="4x2 and 5x3"):
        simdist.run(scenario, "run", progress=False, **place_on_cluster())
    assert not Path("run").exists()


@pytest.mark.slow
def test_the_peak_memory_includes_the_node_that_holds_the_model(monkeypatch):
    monkeypatch.setattr(RayEngine, "peak_rss_bytes", lambda engine: 0)
    assert simdist.run(describe(), "run", progress=False, **place_on_cluster()).summary["peak_rss_bytes"] > 2**24


def test_a_file_of_several_chunks_arrives_whole(tmp_path):
    with closing(remote_object.RemoteObject(lambda: b"ab", "a test", ADDRESS, "cpu", "")) as remote:
        assert remote.call(lambda data: is_in_task())
        size = remote.fill(
            tmp_path, lambda data, folder, count: (folder / "file").write_bytes(data * count), CHUNK_BYTES
        )
    assert not is_in_task()
    assert size == 2 * CHUNK_BYTES
    assert (tmp_path / "file").read_bytes() == b"ab" * CHUNK_BYTES


def test_a_nodes_paths_are_reported_as_the_drivers(tmp_path, monkeypatch):
    monkeypatch.setattr("simdist._src.engines.ray.runtime_env._was_uploaded", lambda: True)
    found = PortableConfig({}, "/home", frozenset()).restore_paths({"notes": (f"read {tmp_path}/text", 1)})
    assert found == {"notes": ["read /home/text", 1]}
