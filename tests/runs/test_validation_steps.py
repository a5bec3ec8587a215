"""Runs validate periodically by default, and only validation curves rank replicas that differ."""

import shutil

import numpy as np
import pandas as pd
import pytest

import simdist
from simdist._src.reports.compare.comparison import compare
from simdist._src.training.parallelism.job import is_validation_step

SCENARIO = simdist.Scenario(
    steps=12,
    workload={"name": "digits", "partition": {"name": "label"}},
    mesh={"replicas": 2},
    optimizer={"name": "adamw", "lr": 0.01},
    compute={"device": "cpu-core"},
    checkpoint={"every": 4},
)
LOCAL = {"schedule": {"name": "diloco", "every": 4}}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Synchronous and local training, by default and with ``every: 0``."""
    out = tmp_path_factory.mktemp("runs")
    return {
        (name, cadence): simdist.run(SCENARIO, out / f"{name}-{cadence}", settings=method | every, progress=False)
        for name, method in {"synchronous": {}, "local": LOCAL}.items()
        for cadence, every in {"default": {}, "last": {"evaluation.every": 0}}.items()
    }


def list_validated(run):
    return run.steps["step"][run.steps["val_loss"].notna()].tolist()


def test_default_steps_are_few_and_close_at_any_length():
    steps = np.array([step for step in range(1, 100_001) if is_validation_step(step, "auto")])
    assert len(steps) == SCENARIO.evaluation.count_validations(100_000) == 40
    late = steps[steps >= 30]
    assert (late[1:] / late[:-1]).max() == pytest.approx(4 / 3)


@pytest.mark.parametrize("name", ["synchronous", "local"])
def test_default_validation_changes_no_result(runs, name):
    default, last = runs[name, "default"], runs[name, "last"]
    assert (list_validated(default), list_validated(last)) == ([1, 5, 10, 12], [12])
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds", "final_val_loss"):
        assert default.summary[key] == last.summary[key]


def test_an_extended_run_validates_where_a_longer_one_does(runs, tmp_path):
    simdist.run(SCENARIO, tmp_path / "run", steps=5, settings=LOCAL | {"checkpoint.every": 1}, progress=False)
    extended = simdist.resume(tmp_path / "run", steps=12, progress=False)
    np.testing.assert_array_equal(extended.steps["val_loss"], runs["local", "default"].steps["val_loss"])


@pytest.mark.parametrize("target", [None, 2.0, "accuracy=0.5"])
def test_runs_that_validated_once_have_final_losses_but_no_target(runs, target):
    default = compare([runs[name, "default"].folder for name in ("synchronous", "local")], target)
    assert (default.target.exists, default.target.kind) == (True, "validation")
    last = compare([runs["synchronous", "default"].folder, runs["local", "last"].folder], target)
    assert (last.target.exists, last.final_kind) == (False, "validation")
    assert "evaluation.every" in last.target.rule
    assert last.data.final_loss_verdict is not None


@pytest.mark.parametrize(("rival", "is_ranked"), [("synchronous", True), ("local", False)])
def test_training_loss_ranks_only_equal_replicas(runs, tmp_path, rival, is_ranked):
    file = shutil.copytree(runs["synchronous", "last"].folder, tmp_path / "unvalidated") / "steps.parquet"
    pd.read_parquet(file).assign(val_loss=np.nan).to_parquet(file)
    comparison = compare([file.parent, runs[rival, "default"].folder], by=["evaluation.every"])
    assert (comparison.target.kind, comparison.target.exists) == ("training", is_ranked)
    assert (comparison.data.final_loss_verdict is not None) == is_ranked
