"""Processes that have built other weights, or have other libraries, are told from those that have built the same."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist import Scenario
from simdist._src.runs import start_state, user_state
from simdist._src.runs.builders import build_task
from simdist._src.runs.input_consistency import DriverInputs, hash_inputs
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.start_state import StartState, check_start, describe_start
from simdist._src.runs.sweep.runner import review_points
from simdist.errors import InputError

#: What this process's files hold.
DISK = {"weight": 0.5, "scale": 2.0, "examples": 32}


class Loaded(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.frozen.weight[-1, -1] = DISK["weight"]
        self.head = nn.Linear(4, 1)
        self.register_buffer("scale", torch.tensor(DISK["scale"]))

    def forward(self, x):
        return self.head(self.scale * self.frozen(x))


def make_unseeded():
    model = Loaded()
    nn.init.constant_(model.head.bias, np.random.default_rng().random())
    return model


def make_dataset():
    return TensorDataset(torch.randn(DISK["examples"], 4), torch.randn(DISK["examples"], 1))


def make_scenario(model=Loaded, **settings):
    workload = {"name": "module", "model": model, "loss": nn.functional.mse_loss, "dataset": make_dataset, "batch": 2}
    return Scenario(**{"steps": 2, "workload": workload, "optimizer": {"name": "sgd", "lr": 0.1}, **settings})


def build(scenario, place="node B"):
    """Return the start of a new process."""
    user_state._builds.clear()
    return describe_start(scenario, build_task(scenario), place)


def compare(expected, scenario):
    return check_start(expected, build(scenario), lambda: build(scenario))


@pytest.mark.parametrize("model", [Loaded, make_unseeded])
@pytest.mark.parametrize(("key", "named"), [("weight", "frozen.weight"), ("scale", "scale")])
def test_another_value_on_a_node_is_refused_by_name(monkeypatch, model, key, named):
    scenario = make_scenario(model)
    expected = build(scenario, "node A")
    assert ("'head.bias'" in compare(expected, scenario)) == (model is make_unseeded)
    monkeypatch.setitem(DISK, key, DISK[key] + 1e-6)
    with pytest.raises(InputError, match=rf"node B .*node A, in '{named}[^,]*;"):
        compare(expected, scenario)


@pytest.mark.parametrize("name", ["teacher", "byte_gpt"])
def test_built_in_workloads_are_compared_too(tmp_path, name):
    (tmp_path / "text").write_text("some words " * 500)
    text = {"width": 8, "depth": 1, "heads": 1, "context": 4, "corpus": f"file:{tmp_path}/text"}
    scenario = make_scenario(workload={"name": name, **(text if name == "byte_gpt" else {})})
    expected = build(scenario, "node A")
    assert compare(expected, scenario) == ""
    with pytest.raises(InputError, match="initial weights on node B"):
        compare(expected, scenario.model_copy(update={"seed": 1}))


@pytest.mark.parametrize(
    ("change", "is_rounding"),
    [
        (lambda x: x * (1 + 2e-7 * torch.randn_like(x)), True),
        (lambda x: x * 1.1, False),
        (lambda x: x.flip(0), False),
        (torch.randn_like, False),
    ],
)
def test_only_rounding_may_differ_between_processors(change, is_rounding):
    def describe(x, processor):
        return StartState("node", {"w": start_state._summarize(x)}, {}, {}, {"processor": processor})

    torch.manual_seed(0)
    x = torch.randn(100, 100)
    assert describe(x, "A").list_changed(describe(change(x), "A")) == ["w"]
    assert describe(x, "A").list_changed(describe(change(x), "B")) == ([] if is_rounding else ["w"])


def test_another_configuration_is_refused():
    expected = StartState("node A", {}, {}, {}, {}, config={"hidden_act": "silu"})
    with pytest.raises(InputError, match=r"node B .*hidden_act='silu'"):
        check_start(expected, replace(expected, place="node B", config={"hidden_act": "relu"}), pytest.fail)


@pytest.fixture
def libraries(monkeypatch):
    """Installed packages with a layer, a function on tensors, a progress bar, and nothing that the model uses."""
    sources = {
        "layers": "from torch.nn import Linear as Base\nclass Linear(Base): pass",
        "kernels": "import torch\ndef act(x): return torch.relu(x)",
        "bars": "def track(x): return x",
        "unused": "import torch",
    }
    for name, source in sources.items():
        module = ModuleType(name)
        vars(module).update(__version__="1.0+cpu", __file__=f"/site-packages/{name}.py")
        exec(source, vars(module))
        monkeypatch.setitem(sys.modules, name, module)
        monkeypatch.setitem(globals(), name, module)


def make_from_libraries():
    from layers import Linear

    kernels.act(bars.track(torch.ones(1)))  # noqa: F821 - the fixture defines them
    return Linear(4, 1)


@pytest.mark.usefixtures("libraries")
def test_only_the_libraries_that_compute_are_compared():
    scenario = make_scenario(make_from_libraries)
    expected = build(scenario, "node A")
    assert expected.libraries == {"kernels": "1.0", "layers": "1.0"}
    sys.modules["layers"].__version__ = "1.0+cu126"
    assert compare(expected, scenario) == ""
    sys.modules["layers"].__version__ = "1.1"
    with pytest.raises(InputError, match=r"layers 1\.0 on node A; layers 1\.1 on node B"):
        compare(expected, scenario)


def test_a_failed_build_names_the_library_whose_version_differs():
    scenario = make_scenario()
    start = replace(build(scenario, "the driver"), libraries={"pytest": "0.1"})
    inputs = replace(DriverInputs.from_scenario(scenario, None), start=start)
    with pytest.raises(InputError, match=r"pytest 0\.1"), inputs.explain_errors():
        raise InputError("workload.config")


def test_the_data_is_hashed_without_the_model(monkeypatch):
    scenario = make_scenario()
    monkeypatch.delitem(DISK, "weight")
    before = hash_inputs(scenario)
    monkeypatch.setitem(DISK, "examples", 33)
    assert before["data"] != hash_inputs(scenario)["data"]


@pytest.mark.parametrize(("key", "named"), [("weight", "frozen.weight"), ("scale", "scale")])
def test_a_resumed_run_names_what_has_changed(tmp_path, monkeypatch, key, named):
    scenario = make_scenario(checkpoint={"every": 1})
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    simdist.run(scenario, tmp_path / "part", steps=1, progress=False)
    monkeypatch.setitem(DISK, key, 3.0)
    resumed = simdist.resume(tmp_path / "part", settings={"steps": 2}, progress=False)
    environment = json.loads((resumed.folder / "environment.json").read_text())
    assert any(f"'{named}" in note for note in environment["notes"])
    assert environment["initial"] == whole.record.environment["initial"]
    # The checkpoint holds frozen parameters too.
    assert (resumed.summary["params_sha256"] == whole.summary["params_sha256"]) == (key == "weight")


def test_a_sweep_names_points_that_started_from_other_weights(tmp_path, monkeypatch):
    def review(**scenarios):
        lines = []
        review_points(scenarios, tmp_path, SweepObserver(lines.append))
        return " ".join(lines)

    first = make_scenario(steps=1)
    other_seed = make_scenario(steps=1, seed=1)
    simdist.run(first, tmp_path / "first", progress=False)
    simdist.run(other_seed, tmp_path / "other_seed", progress=False)
    monkeypatch.setitem(DISK, "weight", 3.0)
    simdist.run(first, tmp_path / "stale", progress=False)
    assert not review(first=first, other_seed=other_seed)
    assert "first and stale" in review(first=first, stale=first)


def sweep_in_new_process(scenario, folder, rates):
    user_state._builds.clear()
    simdist.sweep(scenario, {"optimizer.lr": rates}, folder, progress=False)


def load_from_file():
    model = make_unseeded()
    model.frozen.weight[0, 0] = float(Path("weight.txt").read_text())
    return model


def test_a_sweep_is_reused_for_unseeded_weights_but_not_for_another_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("weight.txt").write_text("1")
    scenario = make_scenario(load_from_file, steps=1)
    sweep_in_new_process(scenario, "out", [0.1])
    sweep_in_new_process(scenario, "out", [0.1])
    Path("weight.txt").write_text("2")
    with pytest.raises(InputError, match=r"model has changed since the run started, in 'frozen.weight';"):
        sweep_in_new_process(scenario, "out", [0.1])


@pytest.mark.usefixtures("libraries")
def test_a_sweep_is_reused_but_not_extended_with_other_libraries(tmp_path):
    scenario = make_scenario(make_from_libraries, steps=1)
    sweep_in_new_process(scenario, tmp_path, [0.1])
    sys.modules["layers"].__version__ = "2.0"
    sweep_in_new_process(scenario, tmp_path, [0.1])
    with pytest.raises(InputError, match=r"libraries have changed .*layers"):
        sweep_in_new_process(scenario, tmp_path, [0.2])
