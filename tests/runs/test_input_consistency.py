"""The user learns when Ray's processes would not see the driver's code or files, or would lose the results."""

import importlib
import json
import os
import sys
import time

import pytest

from simdist import Scenario
from simdist.errors import InputError
from simdist.ray import runtime_env
from simdist.runs.input_consistency import DriverInputs
from simdist.storage.output_folder import claim_folder


def test_an_edited_module_is_named_until_it_is_reloaded(tmp_path, monkeypatch, capsys, request):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "edited_layers.py"
    file.write_text("SCALE = 1")
    module = importlib.import_module(file.stem)
    request.addfinalizer(lambda: sys.modules.pop(file.stem))

    def send():
        inputs = DriverInputs.from_scenario(
            Scenario(workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 1}), None
        )
        return file.stem in capsys.readouterr().err, inputs.imported[str(file)]

    def save(text, clock_offset=0):
        file.write_text(text)
        os.utime(file, (0, time.time() + clock_offset))  # the file system's clock is coarser than Python's

    save("SCALE = 1", clock_offset=3600)
    has_warned, first_hash = send()
    assert not has_warned
    save("SCALE = 20")
    assert send() == (True, first_hash)
    save("SCALE = 300")
    importlib.reload(module)
    has_warned, last_hash = send()
    assert not has_warned
    assert last_hash != first_hash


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


@pytest.mark.parametrize(
    ("key", "out", "warnings"), [("working_dir", "copy", 1), ("working_dir", "shared", 0), ("pip", "copy", 0)]
)
def test_a_submitted_job_warns_once_of_results_in_its_temporary_copy(tmp_path, monkeypatch, capsys, key, out, warnings):
    (tmp_path / "copy").mkdir()
    monkeypatch.chdir(tmp_path / "copy")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps({"runtime_env": {key: "x"}}))
    with claim_folder(tmp_path / out / "runs", "sweep"), claim_folder(tmp_path / out / "runs" / "first", "run"):
        assert capsys.readouterr().err.count("--out") == warnings
