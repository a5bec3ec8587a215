"""Ray's processes run the driver's code on its files or fail, and a job's results outlive it."""

import importlib
import json
import os
import shutil
import sys
import time

import pytest

import simdist
from simdist import Scenario
from simdist._src.engines.ray import runtime_env
from simdist._src.runs import input_consistency
from simdist._src.runs.input_consistency import DriverInputs
from simdist.errors import InputError


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_node_rejects_a_newer_file_of_a_module_only_if_it_imports_it(tmp_path, monkeypatch, request, was_sent):
    # This process is both driver and node, so it must not remember files that earlier tests loaded and then edited.
    input_consistency._hash_imported.cache_clear()
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "edited_layers.py"
    file.write_text("SCALE = 1")
    importlib.import_module(file.stem)
    request.addfinalizer(lambda: sys.modules.pop(file.stem, None))
    monkeypatch.setattr(runtime_env, "_was_uploaded", lambda: False)
    monkeypatch.setattr(input_consistency, "format_node_name", lambda: "the node")
    scenario = Scenario(workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 1})

    def save(text, clock_offset=0):
        file.write_text(text)
        os.utime(file, (0, time.time() + clock_offset))  # the file system's clock is coarser than Python's

    if was_sent:
        save("SCALE = 1", clock_offset=3600)
        assert file.stem not in DriverInputs.from_scenario(scenario, None).edited
    save("SCALE = 20")
    inputs = DriverInputs.from_scenario(scenario, None)
    inputs._check_edited_modules()  # a process with the driver's code
    del sys.modules[file.stem]
    inputs.check(scenario, None)  # a node that does not need the module
    importlib.import_module(file.stem)
    with pytest.raises(InputError, match=r"importlib.reload\(edited_layers\)"):
        inputs.check(scenario, None)
    DriverInputs.from_scenario(scenario, None).check(scenario, None)
    if was_sent:  # a node whose upload precedes the edit
        save("SCALE = 1")
        importlib.reload(sys.modules[file.stem])
        inputs._check_edited_modules()


@pytest.mark.parametrize(
    ("cause", "was_uploaded", "is_explained"),
    [
        (FileNotFoundError, True, True),
        (ModuleNotFoundError, True, True),
        (FileNotFoundError, False, False),
        (KeyError, True, False),
    ],
)
def test_a_file_that_a_node_misses_names_the_ignore_file(monkeypatch, cause, was_uploaded, is_explained):
    monkeypatch.setattr(runtime_env, "_was_uploaded", lambda: was_uploaded)
    monkeypatch.setattr(runtime_env, "format_node_name", lambda: "the node")
    error = InputError("data/points.csv")
    error.__context__ = cause()
    with pytest.raises(InputError, match="data/points") as caught, runtime_env.explain_missing_uploads():
        raise error
    assert (".gitignore" in str(caught.value)) == is_explained


@pytest.mark.parametrize("out", [None, "results/first", "../../shared"])
def test_the_results_of_a_submitted_job_outlive_its_working_directory(tmp_path, monkeypatch, capsys, out):
    copy = tmp_path / "working_dir_files" / "_ray_pkg_1"
    copy.mkdir(parents=True)
    monkeypatch.chdir(copy)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps({"runtime_env": {"working_dir": "x"}}))
    scenario = Scenario(name="first", steps=1, workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 0.1})
    simdist.run(scenario, out, progress=False)
    assert len(simdist.load(out or "runs/first").steps) == 1
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(copy)
    is_moved = out != "../../shared"
    kept = tmp_path / ("simdist_results/first" if is_moved else "shared")
    assert len(simdist.load(kept).steps) == 1
    assert (f"kept in {kept}" in capsys.readouterr().err) == is_moved
