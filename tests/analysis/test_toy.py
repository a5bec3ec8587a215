"""The toy of a planned study has the best values of its stored trials, and the error that its stored runs show."""

import json
import math

import numpy as np
import pandas as pd
import pytest

import simdist
from analysis.search.grid import describe_base
from analysis.toy import fit, tune
from analysis.toy.measure import list_studies
from analysis.toy.published import list_published
from simdist._src.extras.planner.contenders import TOY_SETTINGS
from simdist._src.reports.compare.extrapolation import FITTED, QUANTILE
from simdist._src.reports.compare.multiplier import MethodKind
from simdist._src.runs.scenario.overrides import override


@pytest.mark.slow
def test_the_toys_values_are_the_result_of_the_stored_trials():
    trials = tune.read_trials()
    chosen = tune.tune_families(lambda family, values: trials[family, json.dumps(values, sort_keys=True)])
    assert tune.describe_settings(chosen) == TOY_SETTINGS


@pytest.mark.slow
def test_each_published_setting_has_a_study_with_its_baseline_and_a_hundred_rounds():
    studies = list_studies()
    for published in list_published():
        method = published.method
        steps = max(1200, 100 * method.knobs.every)
        methods = studies[method.replicas, steps]
        assert (next(iter(methods)), published.baseline in methods) == ("AdamW", True)
    base = simdist.Scenario.from_dict(describe_base(1500, sites=8))
    sparse = override(base, studies[8, 1500]["SparseLoCo (every 15)"])
    assert (sparse.mesh.replicas, sparse.schedule.every, sparse.schedule.compression.k) == (8, 15, 128)


def test_reports_use_the_constants_of_the_best_predictor():
    rows = fit.read_comparisons()
    best = fit.choose_predictor(rows)
    assert best == [*fit.PREDICTORS][-1]
    expected = *fit.fit_shrinkage(rows), *fit.fit_errors(rows, fit.PREDICTORS[best](rows))
    assert tuple(FITTED) == pytest.approx(expected, rel=0.025)  # the constants are rounded


@pytest.mark.slow
def test_the_stored_tables_are_those_of_the_stored_runs(capsys, monkeypatch):
    monkeypatch.setattr("sys.argv", ["fit"])
    fit.main()
    assert capsys.readouterr().out == fit.MULTIPLIERS_FILE.with_name("tables.md").read_text("utf-8")


def test_the_fit_recovers_the_constants_of_drawn_comparisons():
    rng = np.random.default_rng(0)
    count = 1500
    differs = rng.integers(2, size=(2, count))
    x = rng.normal(0, 0.4, count)
    deviations = np.sqrt(9 * (differs[0] * 0.08**2 + differs[1] * 0.04**2 + (0.2 * x) ** 2))
    rows = pd.DataFrame(
        {
            "team": np.arange(count) % 2,
            "method": "drawn",
            "kind": [MethodKind((str(optimizer),), (str(exchange),)) for optimizer, exchange in differs.T],
            "baseline": [MethodKind(("0",), ("0",))] * count,
            "proxy": 1000,
            "parameters": 1000 * math.exp(9) + np.arange(count),
            "x": x,
            "y": 0.6 * x + rng.normal(0, deviations),
        }
    )
    assert fit.fit_slope(rows) == pytest.approx(0.6, abs=0.06)
    assert fit.fit_errors(rows, lambda _: 0.6) == pytest.approx([0.08, 0.04, 0.2], rel=0.15)
    predicted = fit.predict_unseen(rows, rows, "b x")
    assert predicted.half_width.mean() == pytest.approx(QUANTILE * deviations.mean(), rel=0.1)
    assert predicted.is_covered.mean() == pytest.approx(0.8, abs=0.04)
