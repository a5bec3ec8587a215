"""A run never changes what it was given, and a module that is built once trains like a new, equal one."""

from __future__ import annotations

import gc
import pickle
import random
import weakref
from contextlib import contextmanager
from dataclasses import is_dataclass

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

import simdist
from simdist import Scenario
from simdist._src.base.errors import InputError, RunError
from simdist._src.base.settings.registry import load_file
from simdist._src.models.module_adapter.meta_module import ModuleShapes
from simdist._src.models.user_objects import shared_tensors
from simdist._src.models.user_objects.module_isolation import open_loan
from simdist._src.runs.builders import build_task
from simdist._src.runs.input_consistency import DriverInputs
from simdist._src.runs.scenario.overrides import override
from simdist.testing import check_method
from simdist.workloads import Task
from tests.runs import given_objects as given

FILE = given.__name__


def describe(x):
    """Return the identity and contents of an object as plain data."""
    if isinstance(x, Tensor):
        if is_lazy(x):
            return id(x), type(x)
        grad = describe(x.grad) if x.is_leaf else None
        return id(x), x.dtype, x.device, x.requires_grad, grad, x.detach().clone().numpy().tobytes()
    if isinstance(x, np.ndarray):
        return x.tobytes()
    if isinstance(x, torch.Generator):
        return x.get_state().numpy().tobytes()
    if isinstance(x, dict):
        return [(key, describe(value)) for key, value in x.items()]
    if isinstance(x, list | tuple):
        return [describe(item) for item in x]
    if isinstance(x, nn.Module | Task) or is_dataclass(type(x)):
        return id(x), type(x), describe(vars(x))
    return repr(x)


def describe_state():
    objects = {name: x for name, x in vars(given).items() if name.isupper()}
    rngs = (torch.default_generator, np.random.get_state(), random.getstate())  # noqa: NPY002
    return {name: describe(x) for name, x in {**objects, "rngs": rngs, "threads": torch.get_num_threads()}.items()}


@contextmanager
def assert_unchanged():
    before = describe_state()
    yield
    assert [name for name, state in describe_state().items() if state != before[name]] == []


@pytest.fixture(scope="module", autouse=True)
def _warm_up(tmp_path_factory):
    """Fill the user's cache, and let libraries draw the random numbers that they draw on import."""
    simdist.run(make_scenario("shared_cached"), tmp_path_factory.mktemp("warm") / "run", progress=False)


def make_scenario(model, changes=None):
    workload = {
        "name": "module",
        "model": f"{FILE}:{model}",
        "loss": f"{FILE}:flip_labels",
        "dataset": f"{FILE}:make_data",
        "batch": 4,
        "validation_batches": 1,
    }
    base = {
        "steps": 2,
        "workload": workload,
        "optimizer": {"name": "sgd", "lr": 0.05},
        "mesh": {"replicas": 2},
        "engine": {"name": "inline", "threads": 1},
    }
    return override(Scenario.from_dict(base), changes or {})


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda scenario, **more: simdist.run(scenario, progress=False, **more)


def summarize(run):
    return run.summary["params_sha256"], run.steps["train_loss"].tolist(), run.summary["final_val_loss"]


def make_pair(kind, changes):
    """Return the scenarios of a shared module and of a new, equal one."""
    if kind == "penalty":
        shared = make_scenario("shared_plain", {**changes, "workload.loss": f"{FILE}:shared_penalty"})
        return shared, make_scenario("fresh_penalty", {**changes, "workload.loss": None})
    return make_scenario(f"shared_{kind}", changes), make_scenario(f"fresh_{kind}", changes)


SETTINGS = {
    "inline": {},
    "stacked": {"engine.name": "stacked"},
    "event": {"schedule.name": "async_server"},
    "ray": {"engine.name": "ray", "engine.actors": 2},
    "ray-event": {"engine.name": "ray", "engine.actors": 2, "schedule.name": "async_server"},
    "float64": {"dtype": "float64", "mesh.shards": 2},
    "mixed": {"precision.param_dtype": "bfloat16"},
    "stages": {"mesh.stages": 2, "mesh.replicas": 1},
    "split": {"workload.split": {"3.weight": 2}, "workload.changing": ["1.running_mean"]},
    "lora": {"workload.lora": 2},
    "collate": {"workload.dataset": f"{FILE}:make_records", "workload.collate": f"{FILE}:collate_in_place"},
    "threads": {"engine.threads": 2},
}
KINDS = ("net", "cached", "backbone", "arrays", "generator", "lazy", "large", "penalty")
CASES = [
    *((kind, "inline") for kind in KINDS),
    *(("net", name) for name in ("stacked", "event", "float64")),
    *(("plain", name) for name in ("mixed", "stages", "split", "collate", "threads")),
    ("penalty", "float64"),
    pytest.param("plain", "lora", marks=pytest.mark.slow),
    pytest.param("net", "ray", marks=pytest.mark.slow),
    pytest.param("backbone", "ray-event", marks=[pytest.mark.slow, pytest.mark.cover(0)]),
]


@pytest.mark.cover(1)
@pytest.mark.parametrize(("kind", "setting"), CASES)
def test_shared_module_is_unchanged_and_trains_like_a_new_one(kind, setting, train, request):
    if "ray" in setting:
        request.getfixturevalue("warm_actors")
    shared, fresh = make_pair(kind, SETTINGS[setting])
    expected = summarize(train(override(fresh, {"engine.name": "inline"}) if "ray" in setting else fresh))
    with assert_unchanged():
        stopped = train(shared, on_step=lambda row: True)
    with assert_unchanged():
        assert summarize(train(shared)) == expected
        assert summarize(simdist.resume(stopped, progress=False)) == expected


def load_from_checkpoint(scenario):
    settings = {"checkpoint.every": 2, "checkpoint.save_model": False}
    folder = simdist.run(scenario, settings=settings, progress=False).folder
    return simdist.load(folder).parameters


def plan_shapes(scenario):
    # How settings refer to a function depends on the working directory, so they are created in the test's.
    shapes = ModuleShapes(model=given.shared_plain, inputs=given.make_inputs)
    return simdist.plan(override(scenario, {"workload": shapes}))


CALLS = {
    "sweep": lambda scenario: simdist.sweep(scenario, {"seed": [0, 1]}, progress=False),
    "tune": lambda scenario: simdist.tune(scenario, {"optimizer.lr": [0.1, 0.2]}, seeds=[5], trials=2, progress=False),
    "plan": lambda scenario: simdist.plan(scenario, {"mesh.stages": 2}),
    "plan-collate": lambda scenario: simdist.plan(scenario, SETTINGS["collate"]),
    "plan-shapes": plan_shapes,
    "check_method": lambda scenario: check_method(scenario, skip=("stacked", "retime", "sharding")),
    "parameters": load_from_checkpoint,
    "build": build_task,
}


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("call", CALLS)
def test_every_entry_point_leaves_objects_unchanged(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with assert_unchanged():
        CALLS[call](make_scenario("shared_plain"))


@pytest.mark.parametrize("error", [KeyboardInterrupt, RunError])
def test_objects_are_unchanged_after_a_failure(error, train):
    def fail(row):
        raise error("stop")

    with assert_unchanged(), pytest.raises(error):
        train(make_scenario("shared_backbone", {"dtype": "float64"}), on_step=fail)


@pytest.mark.slow
def test_rejected_module_is_unchanged(train):
    with assert_unchanged(), pytest.raises(InputError, match="calls"):
        train(make_scenario("shared_counting"))


@pytest.mark.slow
def test_tasks_of_one_module_are_independent(train):
    """A run builds its model again on the meta device, and a callback may start another run."""
    scenario = make_scenario("shared_plain")

    def build_other(row):
        build_task(override(scenario, {"dtype": "float64"})).initial()

    with assert_unchanged():
        assert summarize(train(scenario, on_step=build_other)) == summarize(train(scenario))


BUILT_ONCE = {
    "top-level": "MODEL = Net(4, 4)\ndef make():\n    return MODEL",
    "cached": "@functools.lru_cache(maxsize=1)\ndef make():\n    return Net(4, 4)",
    "global": "MODEL = None\ndef make():\n    global MODEL\n    MODEL = MODEL or Net(4, 4)\n    return MODEL",
}


@pytest.mark.parametrize("source", BUILT_ONCE)
def test_plan_leaves_no_module_without_values(source, tmp_path):
    file = tmp_path / "model.py"
    net = "class Net(torch.nn.Linear):\n    def example_inputs(self):\n        return torch.ones(2, 4)"
    file.write_text(f"import functools, torch\n{net}\n{BUILT_ONCE[source]}")
    simdist.plan(f"{file}:make")
    assert load_file(file).make().weight.is_cpu


CUSTOM = {
    "optimizer": lambda: {"optimizer": given.SlowingSGD(lr=0.1)},
    "options": lambda: {
        "optimizer": {"name": f"{FILE}:Annealing", "options": {"scale": 1.0}, "group": {"history": []}}
    },
    "task": lambda: {"workload": given.OneTask()},
}


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("name", CUSTOM)
def test_custom_objects_start_every_run_alike(name, train):
    base = dict(make_scenario("fresh_plain"))
    scenario = Scenario(**base | CUSTOM[name]())
    with assert_unchanged():
        first, second = simdist.sweep(scenario, {"label": ["a", "b"]}, progress=False)
    assert summarize(first) == summarize(second)
    assert scenario == Scenario(**base | CUSTOM[name]())


def send_inputs(scenario):
    return pickle.loads(pickle.dumps(DriverInputs.from_scenario(scenario, None)))


@pytest.fixture
def other_weights(monkeypatch):
    """Return a function that gives the global module new weights, as importing an unseeded file does."""
    return lambda width=4: monkeypatch.setattr(given, "PLAIN", nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(4)))


def test_other_processes_receive_the_drivers_weights(other_weights):
    other_weights()
    given.PLAIN[1].requires_grad_(False).eval().running_mean.fill_(3)
    expected = given.PLAIN.state_dict()
    inputs = send_inputs(make_scenario("shared_plain"))
    other_weights()
    inputs.install_tensors(make_scenario("shared_plain"))
    torch.testing.assert_close(given.PLAIN.state_dict(), expected, rtol=0, atol=0)
    assert not given.PLAIN[1].training
    assert not given.PLAIN[1].weight.requires_grad


@pytest.mark.parametrize(("width", "limit"), [(5, 2**30), (4, 0)], ids=["shape", "too-large"])
def test_weights_that_cannot_be_sent_must_match(width, limit, other_weights, monkeypatch):
    monkeypatch.setattr(shared_tensors, "MAX_PARAMETER_BYTES", limit)
    other_weights()
    inputs = send_inputs(make_scenario("shared_plain"))
    inputs.install_tensors(make_scenario("shared_plain"))
    other_weights(width)
    with pytest.raises(InputError, match=r"workload\.model\.PLAIN\.0\."):
        inputs.install_tensors(make_scenario("shared_plain"))


@pytest.mark.slow
@pytest.mark.parametrize("model", ["fresh_net", "fresh_large", "fresh_backbone", "fresh_lazy"])
def test_new_module_is_neither_copied_nor_kept(model):
    with open_loan() as loan:
        module = loan.build_module(f"{FILE}:{model}")
        addresses = [x.data_ptr() for x in module.parameters()]
        loan.borrow(module)
        assert [x.data_ptr() for x in module.parameters()] == addresses
        reference = weakref.ref(next(module.parameters()))
        del module
        gc.collect()
        assert reference() is None
