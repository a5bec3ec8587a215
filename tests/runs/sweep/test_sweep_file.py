"""A sweep, tuning or study that is given the folder of another one says so, and nothing of the first is lost."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import simdist
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.studies.study import run_study
from simdist.errors import InputError
from tests.extras.studies.test_study import SCENARIO, Listening, study
from tests.frontend.api.test_notebooks import cell
from tests.runs import test_user_code as notebook
from tests.runs.resumed_runs import call
from tests.runs.test_resume_validation import contents

__all__ = ["call", "cell"]  # fixtures

OUT = Path("out")
METHODS = {"z": {}, "a": {"wire.grads": "bf16"}}
OTHERS = {"y": {"wire.grads": "fp16"}, "b": {"wire.grads": "int8"}}
BASE = {**SCENARIO, "steps": 1}
WIDER = {**BASE, "workload": {**SCENARIO["workload"], "rows": 7}}


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def sweep(base=BASE, name="first", **fields):
    settings = simdist.Sweep(base=simdist.Scenario.from_dict(base), name=name, **fields)
    return simdist.sweep(settings, out=OUT, progress=False)


def read_grid(file=OUT / "sweep.yaml"):
    stored = parse_yaml(file.read_text(), "a test")
    return list(stored["methods"]), stored["over"]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("second", "named"),
    [
        ({"name": "second"}, "name 'first', now 'second'"),
        ({"base": WIDER}, "workload.rows 6, now 7"),
        ({"base": {**BASE, "optimizer": {"name": "adamw", "lr": 0.1}}}, "optimizer.name 'sgd', now 'adamw'"),
        ({"fixed": {"optimizer.lr": 0.5}}, "optimizer.lr 1.0, now 0.5"),
        ({"methods": {"a": {}}, "over": {"seed": [1]}}, "method 'a'"),
    ],
)
def test_another_sweep_warns_and_is_stored_next_to_the_first(second, named):
    sweep(methods=METHODS)
    before = contents(OUT)
    with pytest.warns(UserWarning, match=named):
        runs = sweep(**{"methods": OTHERS, **second})
    assert before.items() < contents(OUT).items()
    [file] = OUT.glob("sweep-*.yaml")
    with pytest.warns(UserWarning, match=named):
        again = simdist.sweep(file, out=OUT, progress=False)
    assert [run.summary for run in again] == [run.summary for run in runs]
    assert list(OUT.glob("sweep-*.yaml")) == [file]


@pytest.mark.slow
def test_warning_comes_before_any_change():
    sweep(methods=METHODS)
    before = contents(OUT)
    for methods in (METHODS, OTHERS):
        with pytest.raises(UserWarning):  # warnings are errors in tests
            sweep(name="second", methods=methods)
    assert contents(OUT) == before


@pytest.mark.slow
def test_over_of_another_scenario_file_warns(call):
    for name, base in (("one", BASE), ("two", WIDER)):
        Path(f"{name}.yaml").write_text(json.dumps(base))
    assert call("sweep", "one.yaml", "--over=seed=0", "--out=out")[0] == 0
    with pytest.warns(UserWarning, match="workload.rows"):
        assert call("sweep", "two.yaml", "--over=optimizer.lr=0.5", "--out=out")[0] == 0


def test_renamed_sweep_warns_once_and_keeps_the_former_file():
    sweep(methods=METHODS)
    former = (OUT / "sweep.yaml").read_text()
    with pytest.warns(UserWarning, match="name 'first'"):
        sweep(name="second", methods=METHODS)
    sweep(name="second", methods=METHODS)
    assert [file.read_text() for file in OUT.glob("sweep-*.yaml")] == [former]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("methods", "over", "grid"),
    [
        ("za", {"seed": [0, 1]}, ("za", {"seed": [0, 1]})),
        ("za", {"seed": [0]}, ("za", {"seed": [1, 0]})),
        ("yaz", {"seed": [1]}, ("yaz", {"seed": [1]})),
        ("yb", {"seed": [1]}, ("zayb", {"seed": [1]})),
        ("a", {"seed": [1]}, ("za", {"seed": [1]})),
        ("za", {"seed": [1], "optimizer.lr": [0.5]}, ("za", {"seed": [1], "optimizer.lr": [0.5]})),
        # The two grids together are no grid.
        ("y", {"seed": [0]}, None),
        ("za", {"optimizer.lr": [0.5]}, None),
    ],
)
def test_extension_does_not_warn_and_keeps_the_order_of_all_runs(methods, over, grid):
    sweep(methods=METHODS, over={"seed": [1]})
    faster = {**BASE, "engine": {"name": "stacked"}}
    sweep(faster, methods={label: {**METHODS, **OTHERS}[label] for label in methods}, over=over)
    labels, values = grid or ("za", {"seed": [1]})
    assert read_grid() == (list(labels), values)
    assert [read_grid(file) for file in OUT.glob("sweep-*.yaml")] == ([] if grid else [(list(methods), over)])


@pytest.mark.slow
def test_renamed_and_deleted_methods_leave_the_file():
    sweep(methods={**METHODS, **OTHERS})
    shutil.rmtree(OUT / "y")
    sweep(methods={"new": METHODS["a"], "z": {}})
    assert read_grid()[0] == ["z", "b", "new"]


def test_runs_that_are_no_longer_listed_are_named(call):
    sweep(over={"seed": [0, 1]})
    status, printed, _ = call("sweep", "out", "--over=seed=1", "--out=out")
    assert status == 0
    assert "(seed=0)" in printed


def test_key_that_is_saved_only_if_changed_counts_as_a_difference():
    plain = {**BASE, "optimizer": {"name": "dion", "lr": 0.1, "rank": 2}}
    encoded = {**BASE, "optimizer": {**plain["optimizer"], "factor_codec": "bf16"}}
    sweep(plain, over={"seed": [0]})
    with pytest.raises(InputError, match="factor_codec None, now 'bf16'"):
        sweep(encoded, over={"seed": [0]})
    with pytest.warns(UserWarning, match="factor_codec None, now 'bf16'"):
        sweep(encoded, over={"seed": [1]})


@pytest.mark.slow
def test_other_values_of_changed_code_warn(cell):
    simdist.sweep(notebook.make_scenario(cell(notebook.CODE)), {"seed": [0]}, OUT, progress=False)
    with pytest.warns(UserWarning, match="LEVELS"):
        simdist.sweep(notebook.make_scenario(cell("LEVELS = 3")), {"seed": [1]}, OUT, progress=False)


def tune(base, values):
    scenario = simdist.Scenario.from_dict(base)
    simdist.tune(scenario, {"optimizer.lr": values}, OUT, seeds=[9], trials=2, progress=False)


def test_tuning_of_another_model_is_rejected_untouched_or_keeps_the_first_results():
    tune(BASE, [0.1, 0.2])
    before = contents(OUT)
    results = (OUT / "tuning.json").read_text()
    with pytest.raises(InputError, match=r"workload\.rows"):
        tune(WIDER, [0.1, 0.2])
    assert contents(OUT) == before
    for _ in range(2):
        with pytest.warns(UserWarning, match=r"lr=0\.1"):
            tune(WIDER, [0.3, 0.6])
    assert [file.read_text() for file in OUT.glob("tuning-*.json")] == [results]


@pytest.mark.slow
def test_study_in_the_folder_of_one_that_ended_while_tuning_warns():
    with pytest.raises(KeyboardInterrupt):
        run_study(study(), OUT, board=Listening(until=1))
    former = (OUT / "study.yaml").read_text()
    other = study(base=WIDER, methods=OTHERS, tuning=None, seeds=[0], networks={})
    with pytest.warns(UserWarning, match="another study"):
        run_study(other, OUT)
    run_study(other, OUT)
    assert [file.read_text() for file in OUT.glob("study-*.yaml")] == [former]
