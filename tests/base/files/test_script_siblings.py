"""Every later command finds a class that a script or notebook imported from its own folder."""

import importlib
import json
import shutil
import sys
from types import ModuleType

import pytest

import simdist
from simdist._src.base.files.import_trust import UntrustedCodeError, block_bundled_imports, check_import_allowed
from simdist._src.base.settings import registry
from simdist._src.runs import code_hash
from simdist._src.training.aggregation.compression import compressions
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

SOURCE = """
import torch
from simdist.aggregation import ErrorFeedback


class Mine(ErrorFeedback):
    name: str = "mine"
    version: int = 1


class Plain(torch.optim.SGD):
    pass
"""
BASE = {"steps": 4, "workload": {"name": "teacher"}, "mesh": {"replicas": 2}, "optimizer": {"name": "sgd", "lr": 0.02}}
BASE["checkpoint"] = {"every": 4}


def forget_modules():
    for name in [name for name in sys.modules if "my_sibling" in name]:
        del sys.modules[name]
    code_hash._read_source.cache_clear()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The folder of the running script, with a module and a package."""
    folder = tmp_path.resolve() / "project"
    (folder / "my_siblings").mkdir(parents=True)
    for name in ("my_sibling.py", "my_siblings/inner.py"):
        (folder / name).write_text(SOURCE)
    script = ModuleType("__main__")
    script.__file__ = str(folder / "experiment.py")
    monkeypatch.setitem(sys.modules, "__main__", script)
    monkeypatch.syspath_prepend(folder)
    yield folder
    forget_modules()


def leave_script(folder):
    """Make this process like that of a later command."""
    sys.modules["__main__"].__file__ = str(folder.parent / "bin" / "simdist")
    sys.path.remove(str(folder))
    forget_modules()


@pytest.mark.parametrize("module", ["my_sibling", "my_siblings.inner"])
@pytest.mark.parametrize("start", ["script", "notebook", "module"])
def test_a_class_is_saved_by_its_file_unless_python_ran_a_module(folder, monkeypatch, module, start):
    main = sys.modules["__main__"]
    if start == "notebook":
        del main.__file__
        monkeypatch.chdir(folder)
    main.__spec__ = object() if start == "module" else None
    own = importlib.import_module(module)
    settings = {"compression": {"replicas": own.Mine(codec="sign")}, "optimizer": {"name": own.Plain, "lr": 0.1}}
    saved = simdist.Scenario.from_dict(BASE | settings).to_dict()
    source = module if start == "module" else f"{folder / module.replace('.', '/')}.py"
    assert saved["compression"]["replicas"]["name"] == f"{source}:Mine"
    assert saved["optimizer"]["name"] == f"{source}:Plain"
    assert compressions.get(f"{source}:Mine") is own.Mine


def test_a_module_name_is_last_looked_up_in_the_working_directory_and_needs_trust_there(folder, monkeypatch):
    leave_script(folder)
    with pytest.raises(InputError, match="my_sibling"):
        compressions.get("my_sibling:Mine")
    monkeypatch.chdir(folder)
    with pytest.raises(UntrustedCodeError, match="my_sibling:Mine"), block_bundled_imports(folder):
        check_import_allowed("my_sibling", "my_sibling:Mine")
    assert registry.get_import_path(compressions.get("my_siblings.inner:Mine")) == f"{folder}/my_siblings/inner.py:Mine"


@pytest.mark.slow
def test_commands_load_the_class_from_another_folder(folder, call):
    methods = {"Base": {}, "Mine": {"compression.replicas": importlib.import_module("my_sibling").Mine(codec="sign")}}
    runs = simdist.sweep(simdist.Scenario.from_dict(BASE), methods=methods, out=folder / "runs", progress=False)
    leave_script(folder)
    run = runs["Mine"][0].folder
    report = ["report", folder / "runs", "--model=gpt2-124m", "--set=workload.depth=1"]
    assert call(*report)[0] == 2
    assert not [name for name in sys.modules if "my_sibling" in name]
    for words in (["run", run], ["resume", run, "--set=steps=6"], ["plan", folder / "runs"], [*report, "--trust"]):
        status, _, errors = call(*words)
        assert (status, "Left out" in errors) == (0, False), errors


@pytest.mark.slow
@pytest.mark.parametrize("varied", ["methods", "over"])
def test_a_script_recognizes_the_runs_that_it_saved_by_module(folder, monkeypatch, varied):
    def sweep(seeds):
        mine = {"compression.replicas": importlib.import_module("my_sibling").Mine(codec="sign")}
        grid = {"methods": {"Mine": mine}, "over": {"seed": seeds}}
        if varied == "over":
            grid = {"over": {"compression.replicas": [*mine.values()], "seed": seeds}}
        return simdist.sweep(simdist.Scenario.from_dict(BASE), **grid, out=folder / "runs", progress=False)

    with monkeypatch.context() as former:
        former.setattr(registry, "_find_script_siblings", lambda *_: {})
        [old] = sweep([0])
    assert "my_sibling:Mine" in (old.folder / "scenario.yaml").read_text()
    environment = old.folder / "environment.json"
    environment.write_text(json.dumps(json.loads(environment.read_text()) | {"format_version": 7}))
    shutil.copytree(old.folder, folder / "copy")
    runs = sweep([0, 1])
    assert runs[0].folder == old.folder
    assert len(simdist.load(folder / "runs").summary.method.unique()) == 1
    assert simdist.resume(folder / "copy", settings={"steps": 6}, progress=False, trust=True).summary["steps"] == 6
    (folder / "my_sibling.py").write_text(SOURCE.replace("int = 1", "int = 1\n    def added(self): ..."))
    forget_modules()
    with pytest.raises((InputError, UserWarning), match=r"the code of my_sibling\.py:Mine"):
        sweep([0])


def test_the_modules_of_a_virtual_environment_in_the_folder_are_not_examined(monkeypatch, tmp_path):
    for name, file in {"installed_one": ".venv/installed_one.py", "own_one": "own_one.py"}.items():
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).touch()
        module = type(sys)(name)
        module.__file__ = str(tmp_path / file)
        monkeypatch.setitem(sys.modules, name, module)
    examined = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(registry, "find_main_file", lambda: None)
    monkeypatch.setattr(registry, "_resolve_sibling", lambda folder, name, file: examined.append(name))
    registry.find_loaded_files()
    assert examined == ["own_one"]
