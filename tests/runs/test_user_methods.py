"""A user's own class: where its errors point, reruns after a fix, the stacked engine, and entry points."""

import pickle
import re
import shlex
import shutil
import sys
from fractions import Fraction
from pathlib import Path

import pytest
import torch
from pydantic import Field, ValidationError, field_validator
from pydantic_core import PydanticCustomError

import simdist
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.settings.registry import Registry, load_file
from simdist._src.frontend.commands.catalogue import list_components
from simdist._src.runs import code_hash
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.stacking import list_per_worker_methods
from simdist.errors import InputError
from simdist.optimizers import SAM, AdamW
from tests.frontend.checks import faulty_methods as faulty
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

SMALL = {"steps": 2, "workload": "teacher", "mesh": {"replicas": 2}, "optimizer": {"name": "sgd", "lr": 0.1}}
SOURCE = """import torch; from simdist._src.worker.codecs.integers import Int8
from simdist import Scenario, aggregation, codecs, network, optimizers, schedules, workloads
class Broken({base}):
    {signature}(self, *args, **kwargs):
        torch.zeros(2) + torch.zeros(7)
        return {wait}super().{method}(*args, **kwargs)
def scenario():
    return Scenario(**{{**{small}, {section}}})
"""
COMPRESSOR = ("aggregation.ErrorFeedback", "async def mean", "'compression': {'replicas': Broken()}")
OPTIMIZER = ("optimizers.SGD", "async def update", "'optimizer': Broken(lr=0.1)")


def write_idea(base, signature, section):
    method, wait = signature.split()[-1], "await " * signature.startswith("async")
    Path("idea.py").write_text(
        SOURCE.format(base=base, signature=signature, section=section, method=method, wait=wait, small=SMALL)
    )
    return f"idea.py, line 5, in Broken.{method}"


def edit_idea(old, new):
    """Edit the file, and forget it as a new process would."""
    file = Path("idea.py")
    del sys.modules[load_file(file).__name__]
    code_hash._read_source.cache_clear()
    file.write_text(file.read_text().replace(old, new))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("idea", "command"),
    [
        (COMPRESSOR, "run"),
        (COMPRESSOR, "plan"),
        (COMPRESSOR, "sweep --over seed=0,1,2"),
        (OPTIMIZER, "run --set schedule=gossip"),
        (OPTIMIZER, "tune --over optimizer.lr=0.1,0.2"),
        (("optimizers.SGD", "def init", "'optimizer': Broken(lr=0.1)"), "run"),
        (("torch.optim.SGD", "def step", "'optimizer': Broken"), "run"),
        (("Int8", "def decode", "'wire': {'grads': Broken()}"), "run"),
        (("schedules.DiLoCo", "def program", "'schedule': Broken()"), "run"),
        (("network.Star", "def graph", "'network': Broken()"), "run"),
        (("workloads.Teacher", "def build", "'workload': Broken()"), "check"),
    ],
)
def test_exception_names_its_line_and_class_once(call, idea, command):
    location = write_idea(*idea)
    status, printed, message = call(*command.split(), "idea.py")
    assert status != 0
    assert (printed + message).count(location) == (printed + message).count("RuntimeError") == 1, message
    assert "internal error" not in message


@pytest.mark.slow
@pytest.mark.cover(ids=["every_step"])
@pytest.mark.parametrize("schedule", ["every_step", "gossip"])
def test_exception_on_ray_names_its_line(call, cluster, schedule):
    location = write_idea(*OPTIMIZER)
    status, _, message = call("run", "idea.py", "--engine=ray", "--set=engine.actors=2", f"--set=schedule={schedule}")
    assert (status, message.count(location)) == (3, 1)


@pytest.mark.slow
def test_wrong_result_names_the_class(call):
    write_idea("aggregation.ErrorFeedback", "async def mean", COMPRESSOR[2])
    edit_idea("torch.zeros(2) + torch.zeros(7)", "return None")
    assert "idea.py:Broken" in call("run", "idea.py")[2]


@pytest.mark.slow(quick=1)
@pytest.mark.cover(2)
@pytest.mark.parametrize("command", ["run", "sweep --over seed=0,1", "tune --over dtype=float32,float64"])
def test_run_without_steps_is_retried_after_a_fix(call, command):
    write_idea(*OPTIMIZER)
    words = [*command.split(), "idea.py", "--out=r"]
    assert call(*words)[0] == 3
    edit_idea("torch.zeros(7)", "1")
    status, _, message = call(*words)
    assert status == 0, message
    if command != "run":  # Results of other code are kept, and one command deletes them all.
        edit_idea("+ 1", "+ 10")
        status, _, message = call(*words)
        assert status == 2
        for folder in shlex.split(re.search(r"rm -r ([^`\n]+)", message)[1]):
            shutil.rmtree(folder)
        assert call(*words)[0] == 0


@pytest.mark.slow
def test_failed_run_with_other_files_is_kept(call):
    write_idea(*OPTIMIZER)
    assert call("run", "idea.py", "--out=r")[0] == 3
    Path("r/notes.txt").write_text("mine")
    assert call("run", "idea.py", "--out=r")[0] == 2
    assert Path("r/notes.txt").read_text() == "mine"


@pytest.mark.slow
def test_undeclared_class_runs_per_worker_but_a_stacked_checkpoint_stays_stacked(tmp_path, monkeypatch):
    scenario = simdist.Scenario(**SMALL, compression={"replicas": faulty.Normalized()}, checkpoint={"every": 1})

    def train(name, engine, **options):
        settings = {"engine.name": engine, "engine.threads": 1}
        return simdist.run(scenario, tmp_path / name, settings=settings, progress=False, **options)

    inline = train("inline", "inline").summary["params_sha256"]
    assert train("undeclared", "stacked").summary["params_sha256"] == inline
    with monkeypatch.context() as patch:  # as earlier releases ran every class
        patch.setattr(faulty.Normalized, "supports_stacking", True)
        whole, stopped = train("whole", "stacked"), train("stopped", "stacked", on_step=lambda row: True)
    assert simdist.resume(stopped, progress=False).summary["params_sha256"] == whole.summary["params_sha256"] != inline
    torch.testing.assert_close(dict(simdist.load(whole.folder).parameters), dict(whole.parameters))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "names"),
    [
        ({"optimizer": torch.optim.Adam}, []),
        ({"optimizer": SAM(lr=0.1, base=faulty.ShardNorm(lr=0.1))}, ["ShardNorm"]),
        ({"schedule": {"name": "diloco", "outer": faulty.ShardNorm(lr=0.1)}}, ["ShardNorm"]),
        ({"compression": {"replicas": {"name": "error_feedback", "codec": faulty.SharedScale()}}}, ["SharedScale"]),
    ],
)
def test_nested_classes_run_per_worker(changes, names):
    assert list_per_worker_methods(simdist.Scenario(**SMALL | changes)) == names


def test_no_built_in_class_declares_stacking_for_its_subclasses():
    assert [name for name, cls in list_components() if getattr(cls, "supports_stacking", False)] == []


class Validated(AdamW):
    ranks: tuple[int, ...] = Field((2,), min_length=1)

    @field_validator("ranks")
    @classmethod
    def _reject_odd(cls, ranks):
        if ranks[0] % 2:
            raise PydanticCustomError("value_error", "expected an even rank")
        return ranks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "fields", "location"),
    [
        (AdamW, {"lr": -1}, ("lr",)),
        (AdamW, {"lr": 1, "beta": 0.9}, ("beta",)),
        (Validated, {"lr": 1, "ranks": [3]}, ("ranks",)),
        (Validated, {"lr": 1, "ranks": iter(())}, ("ranks",)),
        (simdist.Scenario, SMALL | {"optimizer": "adam_w"}, ("optimizer", "name")),
        (simdist.Scenario, SMALL | {"mesh": {"shards": "x"}}, ("mesh", "shards")),
    ],
)
def test_constructor_error_is_an_input_error_and_still_pydantics(cls, fields, location):
    with pytest.raises(InputError, match=".".join(location) + ": got") as caught:
        cls(**fields)
    with pytest.raises(ValidationError) as original:
        cls.model_validate(fields)
    assert isinstance(caught.value, ValidationError)
    assert caught.value.json() == original.value.json()
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


def test_torch_optimizer_class_equals_its_import_path():
    bare, named = (
        simdist.Scenario(**SMALL | {"optimizer": {"name": name, "lr": 0.5}})
        for name in (torch.optim.Adam, "torch.optim:Adam")
    )
    assert bare.to_dict() == named.to_dict()


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"workload": torch.nn.Identity()}, "ModuleWorkload"),
        ({"workload": torch.nn.Identity}, "ModuleWorkload"),
        ({"optimizer": torch.optim.SGD([torch.zeros(1)])}, "torch.optim:"),
    ],
)
def test_torch_object_is_rejected_with_what_to_write(changes, advice):
    with pytest.raises(InputError, match=advice):
        simdist.Scenario(**SMALL | changes)
    with pytest.raises(InputError, match=advice):
        override(simdist.Scenario(**SMALL), changes)


@pytest.mark.slow
def test_entry_point_is_imported_only_when_it_is_asked_for(call, tmp_path, monkeypatch):
    metadata = tmp_path / "site-packages" / "lab_methods-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Name: lab-methods\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(
        "[simdist.codecs]\nhalf = lab_methods:Half\n[simdist.topologies]\nhub = lab_methods:Hub\n"
        "[simdist.optimizers]\nsgd = missing:SGD\nbroken = missing:SGD\n"
    )
    metadata.with_name("lab_methods.py").write_text(
        "import torch\nfrom simdist import codecs, network\nclass Hub(network.Star):\n    spokes: int = 1\n"
        "class Half(codecs.Cast):\n    name = 'half'\n    dtype = torch.float16\n"
    )
    monkeypatch.syspath_prepend(metadata.parent)
    scenario = simdist.Scenario(**SMALL, wire={"grads": "half"}, network={"topology": "hub", "spokes": 3})
    assert set(simdist.run(scenario, "r", progress=False).ledger["codec"]) == {"half"}
    del sys.modules["lab_methods"]

    assert "lab_methods:Half" in call("list", "codecs")[1]
    assert len(simdist.load("r").steps) == 2
    assert [call(command, "r")[0] for command in ("check", "report")] == [0, 0]
    retime = ("retime", "r", "--set=network.bandwidth=1Mbit/s")
    assert call(*retime)[0] == 2
    assert "lab_methods" not in sys.modules

    assert call(*retime, "--set=network.topology=hub")[0] == 0
    assert "spokes: 3" in next(Path("r/retimed").glob("*/network.yaml")).read_text()
    assert "spokes" in call("list", "hub")[1]
    assert "missing" in call("run", "r", "--set=optimizer=broken")[2]
    del sys.modules["lab_methods"]


def test_naming_an_entry_point_allows_no_other_module_of_its_package(tmp_path, monkeypatch):
    files = {
        "lab-1.dist-info/METADATA": "Name: lab\nVersion: 1\n",
        "lab-1.dist-info/entry_points.txt": "[simdist.topologies]\nhub = lab:Hub\n",
        "lab/__init__.py": "from lab.networks import Hub",
        "lab/networks.py": "class Hub: ...",
        "lab/script.py": "class Hub: ...",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with block_scenario_imports(["hub"]):
        assert Registry("topology").get("lab.networks:Hub").__name__ == "Hub"
        with pytest.raises(InputError, match=r"lab\.script:Hub"):
            Registry("topology").get("lab.script:Hub")
    assert "lab.script" not in sys.modules
    del sys.modules["lab"], sys.modules["lab.networks"]


def test_a_name_is_registered_once_and_only_for_its_declared_class():
    registry = Registry("thing")
    registry.declare_lazily({"fraction": "fractions:Fraction", "other": "decimal:Decimal"})
    assert registry.register("fraction")(Fraction) is registry.register("new")(Fraction) is Fraction
    for name in ("new", "other"):
        with pytest.raises(AssertionError, match=f"two things are registered as '{name}'"):
            registry.register(name)(Fraction)
