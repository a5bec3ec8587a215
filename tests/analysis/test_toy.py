"""The toy of a planned study has the best values of its stored trials, and can be trained at each published setting."""

import json

import pytest

import simdist
from analysis.search.grid import describe_base
from analysis.toy import tune
from analysis.toy.measure import list_studies
from analysis.toy.published import list_published
from simdist.planner.contenders import TOY_SETTINGS
from simdist.scenario.overrides import override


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
