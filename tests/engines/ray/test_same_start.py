"""A head without CPUs and two nodes, one of which has stale files. Each has its own Hugging Face cache."""

import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

import simdist
from simdist import Scenario, StudySettings, Sweep
from simdist._src.base.errors import InputError, RunError
from simdist._src.frontend.commands.options import SweepOptions
from simdist._src.frontend.commands.study_command import study_command
from simdist._src.runs import builders, input_consistency
from simdist._src.runs.scenario.overrides import override
from tests.engines.ray.several_nodes import STORE, cluster_of

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow

OLD = "a" * 40
NEW = "b" * 40
MODEL = """
import os
import torch

def make_model():
    model = torch.nn.Linear(2, 1)
    torch.nn.init.constant_(model.bias, float(os.environ.get("STORED_BIAS", 1)))
    return model

def make_data():
    return torch.utils.data.TensorDataset(torch.randn(64, 2), torch.randn(64, 1))
"""
#: A node's second seed waits for the other node, which might otherwise get no seed at all.
WAITING_MODEL = """
import pathlib
import time

def make_after_both_nodes():
    builds = pathlib.Path({builds!r})
    own = builds / os.environ["STORED_BIAS"]
    own.mkdir(parents=True, exist_ok=True)
    (own / str(torch.initial_seed())).touch()
    deadline = time.monotonic() + 120
    while len(os.listdir(own)) > 1 and len(os.listdir(builds)) < 2 and time.monotonic() < deadline:
        time.sleep(0.05)
    return make_model()
"""


def publish(cache, name, commits):
    """Fill a cache as downloads do. Its ``main`` is the last of ``commits``."""
    folder = cache / f"models--lab--{name}"
    shape = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    for commit in commits:
        torch.manual_seed(ord(commit[0]))
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **shape))
        model.save_pretrained(folder / "snapshots" / commit)
    (folder / "refs").mkdir(exist_ok=True)
    (folder / "refs" / "main").write_text(commits[-1])


@pytest.fixture(scope="module")
def caches(tmp_path_factory):
    root = tmp_path_factory.mktemp("caches")
    for name in ("both", "behind"):
        publish(root / "driver", name, [NEW])
        publish(root / "fresh", name, [NEW])
    publish(root / "stale", "both", [NEW, OLD])
    publish(root / "stale", "behind", [OLD])
    return root


@pytest.fixture(scope="module")
def address(caches):
    with cluster_of() as cluster:
        for name, bias in (("fresh", "1"), ("stale", "2")):
            variables = {"HF_HUB_CACHE": str(caches / name), "HF_HUB_OFFLINE": "1", "STORED_BIAS": bias}
            cluster.add_node(num_cpus=1, object_store_memory=STORE, env_vars=variables)
        yield cluster.address


@pytest.fixture(autouse=True)
def project(caches, tmp_path, monkeypatch):
    shutil.copytree(caches / "driver", tmp_path / "cache")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("text.txt").write_text("".join(f"line {i}\n" for i in range(500)))
    Path("stored.py").write_text(MODEL)


def describe(model, **settings):
    workload = {"name": "transformers", "model": f"lab/{model}", "pretrained": True, "tokenizer": "bytes"}
    workload |= {"context": 8, "batch": 2, "validation_batches": 1, "corpus": "file:text.txt"}
    if model == "module":
        workload = {"name": "module", "model": "stored.py:make_model", "dataset": "stored.py:make_data"}
        workload |= {"loss": "torch.nn.functional:mse_loss", "batch": 2, "validation_batches": 1}
    plain = {"steps": 2, "workload": workload, "mesh": {"replicas": 2}, "optimizer": {"name": "sgd", "lr": 0.1}}
    return Scenario.from_dict(plain | settings)


def test_nodes_and_a_resumed_run_take_the_drivers_commit(address, tmp_path):
    scenario = describe("both", checkpoint={"every": 1})
    expected = simdist.run(scenario, progress=False)
    started = simdist.run(scenario, steps=1, progress=False)
    assert started.record.environment["model"]["commits"] == {"lab/both": NEW}
    assert started.record.environment["libraries"] == {"transformers": transformers.__version__}
    publish(tmp_path / "cache", "both", [OLD])
    settings = {"steps": 2, "engine.name": "ray", "engine.actors": 2}
    resumed = simdist.resume(started.folder, settings=settings, ray_address=address, progress=False)
    assert resumed.summary["params_sha256"] == expected.summary["params_sha256"]
    assert resumed.record.environment["notes"] == []


@pytest.mark.cover(0)
@pytest.mark.parametrize(("model", "named"), [("behind", f"lab/behind.*{NEW}.*Ray node"), ("module", "Ray node.*bias")])
def test_a_stale_node_is_refused(address, model, named):
    with pytest.raises(InputError, match=named):
        simdist.run(describe(model, engine={"name": "ray", "actors": 2}), ray_address=address, progress=False)


@pytest.mark.cover(0)
def test_a_head_without_transformers_runs_on_nodes_that_have_it(address, monkeypatch):
    scenario = override(describe("both"), {"workload.revision": NEW})  # this head cannot say which main is current
    expected = simdist.run(scenario, progress=False)
    for name in ("transformers", "huggingface_hub"):
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setattr(builders, "build_workload", None)
    found = simdist.run(scenario, settings={"engine.name": "ray"}, ray_address=address, progress=False)
    assert found.record.environment["model"] == expected.record.environment["model"]
    files = [{x.name: x.read_bytes() for x in run.folder.glob("model/*")} for run in (found, expected)]
    assert files[0] == files[1] != {}


@pytest.mark.cover(0)
def test_a_model_in_the_working_directory_is_recorded_with_the_drivers_path(address, caches):
    shutil.copytree(caches / "driver/models--lab--both/snapshots" / NEW, "base")
    scenario = override(describe("both"), {"workload.model": str(Path("base").absolute())})
    expected = simdist.run(scenario, progress=False)
    found = simdist.run(scenario, settings={"engine.name": "ray"}, ray_address=address, progress=False)
    assert found.record.environment["model"] == expected.record.environment["model"]


@pytest.mark.cover(0)
@pytest.mark.parametrize("is_sweep", [False, True])
def test_a_driver_that_builds_refuses_nodes_that_are_all_stale(address, monkeypatch, is_sweep):
    monkeypatch.setenv("STORED_BIAS", "3")
    if is_sweep:
        start = partial(
            simdist.sweep, Sweep(base=describe("module", engine={"driver_builds": True}), over={"seed": [0]})
        )
    else:
        start = partial(simdist.run, describe("module", engine={"name": "ray", "actors": 1}))
    with pytest.raises(RunError if is_sweep else InputError, match=r"than on the driver.*bias"):
        start(ray_address=address, progress=False)


def test_a_sweep_does_not_mix_the_nodes_weights_across_seeds(address, tmp_path):
    Path("stored.py").write_text(MODEL + WAITING_MODEL.format(builds=str(tmp_path / "builds")))
    base = override(describe("module"), {"workload.model": "stored.py:make_after_both_nodes"})
    with pytest.raises(RunError, match=r"other initial weights.*bias"):
        simdist.sweep(Sweep(base=base, over={"seed": [0, 1, 2, 3]}), out="out", ray_address=address)
    finished = [json.loads(file.read_text())["initial"] for file in Path("out").glob("*/environment.json")]
    assert len({start["weights"]["bias"] for start in finished}) == 1


@pytest.mark.cover(0)
def test_the_drivers_library_versions_bind_a_sweep(address, monkeypatch):
    monkeypatch.setattr(input_consistency, "find_versions", lambda names: dict.fromkeys(names, "5.3.0"))
    with pytest.raises(RunError, match=r"transformers 5\.3\.0 on the driver; transformers .* on the Ray node"):
        simdist.sweep(Sweep(base=describe("both"), over={"seed": [0]}), ray_address=address, progress=False)


@pytest.mark.cover(0)
def test_a_study_on_the_cluster_builds_and_retimes_nothing_on_the_driver(address, monkeypatch, capsys):
    methods = {"Slow": {}, "Fast": {"optimizer.lr": 0.5, "wire.grads": "bf16"}}
    networks = {"network.bandwidth": ["1Mbit/s", "1Gbit/s"]}
    study = StudySettings(name="small", base=describe("both"), methods=methods, seeds=(0,), networks=networks)
    expected = study_command(study, Path("runs/here"), SweepOptions(None, None, (), True, False))
    build = builders.build_workload

    def build_shapes(scenario, device, *args):
        assert device.type == "meta"
        return build(scenario, device, *args)

    monkeypatch.setattr(builders, "build_workload", build_shapes)
    monkeypatch.setattr("simdist._src.runs.retime.runner.load_recorded_run", None)
    monkeypatch.setattr("simdist._src.reports.simulation.alternatives.RunSimulator", None)
    found = study_command(study, Path("runs/there"), SweepOptions(None, address, (), True, False))
    assert "warning" not in capsys.readouterr().err
    assert found["methods"]
    for key in ("conclusion", "fastest", "alternatives", "bottleneck", "methods"):
        assert found[key] == expected[key]


@pytest.mark.cover(0)
def test_a_head_without_transformers_tunes_on_nodes_that_have_it(address, monkeypatch):
    for name in ("transformers", "huggingface_hub"):
        monkeypatch.setitem(sys.modules, name, None)
    over = {"optimizer.lr": [0.1, 0.2]}
    scenario = override(describe("both"), {"workload.revision": NEW})  # this head cannot say which main is current
    tuned = simdist.tune(scenario, over, seeds=[0], trials=2, ray_address=address, progress=False)
    commits = [json.loads(file.read_text())["model"]["commits"] for file in tuned.folder.rglob("environment.json")]
    assert commits == [{"lab/both": NEW}] * 2


@pytest.mark.cover(ids=["module"])
@pytest.mark.parametrize(("model", "named"), [("module", "bias"), ("behind", NEW), ("both", None)])
def test_the_ranks_of_a_measurement_compare_their_starts(caches, model, named):
    Path("scenario.yaml").write_text(describe(model).to_yaml())
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(20000 + os.getpid() % 10000)}
    job |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "COLUMNS": "400"}
    command = [sys.executable, "-m", "simdist", "measure", "scenario.yaml", "--trust"]
    ranks = []
    for rank, cache in enumerate(("fresh", "stale")):
        own = {"RANK": str(rank), "STORED_BIAS": str(rank), "HF_HUB_CACHE": str(caches / cache)}
        ranks.append(subprocess.Popen(command, env=os.environ | job | own, stderr=subprocess.PIPE, text=True))
    for process in ranks:
        error = process.communicate(timeout=300)[1]
        assert bool(process.returncode) == bool(named), error
        assert named is None or ("rank 1" in error and named in error)
