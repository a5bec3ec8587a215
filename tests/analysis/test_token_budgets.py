"""The token budget study has its registered size, and each arm exports the results of its finished runs."""

import math

import pandas as pd
import pytest

from analysis.findings.token_budgets import arms
from scenarios import token_budget_study
from simdist._src.extras.studies.budgets import list_budget_notes
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.sweep.runner import expand_sweep, read_summary
from tests.extras.studies.test_budgets import make_study


def test_study_has_20_tokens_per_parameter_and_branches_every_arm():
    study = token_budget_study.study()
    task = build_task(override(study.base, {"workload.corpus": "stdlib"}))  # loads faster
    parameters = sum(math.prod(param.shape) for unit in task.units for param in unit.params)
    assert 20 <= study.base.steps * study.base.workers * task.samples_per_step / parameters < 20.1
    scenarios = [point.scenario for point in expand_sweep(study.untuned)]
    assert min(one.steps / one.schedule.cycle for one in scenarios) >= 150
    assert list_budget_notes(scenarios, study.budgets) == []


@pytest.mark.slow
def test_arm_exports_its_own_trials_and_budgets(tmp_path):
    grid = {"optimizer.lr": [0.1, 0.2]}
    tuning = {"methods": {"A": grid, "B": grid}, "seeds": [7], "trials": 2}
    study = make_study(methods={"A": {}, "B": {}}, tuning=tuning)
    tables = arms.run_arm(study, "B", tmp_path / "out", tmp_path / "csv")
    assert pd.read_csv(tables / "tuning.csv")["method"].tolist() == ["B", "B"]
    rows = pd.read_csv(tables / "budgets.csv", index_col="steps")
    assert rows.index.tolist() == [4, 8, 16]
    summary = read_summary(tmp_path / "out/B/runs/B,seed=0")
    assert rows.val_loss[8] == pytest.approx(summary["final_val_loss"])
