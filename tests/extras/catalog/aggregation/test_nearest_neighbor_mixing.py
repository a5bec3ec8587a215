"""Nearest-neighbor mixing, aggregation of stacked vectors, and the warning about too many attackers."""

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist.aggregation import (
    CentredClipping,
    ErrorFeedback,
    Krum,
    Median,
    NearestNeighborMixing,
    TrimmedMean,
    aggregate_vectors,
)
from simdist.errors import InputError
from tests.training.aggregation.robust_references import UNTIED
from tests.training.aggregation.test_robust import CASES, MATRIX

#: byzfl 0.0.11: ``NNM(f=2)`` on UNTIED, followed by its aggregator of the same kind with f = 2.
BYZFL = [
    ("trimmed_mean", [-0.525, 0.372, 0.42733333, -0.092]),
    ("median", [-0.4, 0.42, 0.44, -0.154]),
    ("mean_around_median", [-0.525, 0.3648, 0.4172, -0.1912]),
    ("krum", [-0.775, 0.276, 0.402, 0.178]),
    ("geometric_median", [-0.48233263, 0.3873654, 0.51190125, -0.10730625]),
    (CentredClipping(radius=0.5), [-0.50689258, 0.37596509, 0.51240622, -0.05663376]),
]


def configure(**changes):
    base = {"workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.1}, "mesh": {"replicas": 7}}
    return override(Scenario.from_dict(base), changes)


@pytest.mark.external
@pytest.mark.parametrize(("rule", "recorded"), BYZFL)
def test_mixing_before_each_rule_equals_byzfl(rule, recorded):
    result = aggregate_vectors(NearestNeighborMixing(faulty=2, rule=rule), UNTIED)
    assert result.tolist() == pytest.approx(recorded, abs=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_stacked_vectors_are_aggregated_as_gradients_are(case):
    rule, reference = CASES[case]
    torch.testing.assert_close(aggregate_vectors(rule, UNTIED, MATRIX[0]), reference(UNTIED, MATRIX[0]))


@pytest.mark.parametrize(
    ("rule", "key"), [(ErrorFeedback(), "name"), (Median(beta=0.9), "beta"), (TrimmedMean(faulty=4), "faulty")]
)
def test_stacked_vectors_need_a_stateless_rule_that_fits(rule, key):
    with pytest.raises(InputError, match=f"{key}: got"):
        aggregate_vectors(rule, UNTIED)


def test_faulty_defaults_to_that_of_the_rule():
    rules = [Median(), TrimmedMean(), Krum(), TrimmedMean(faulty=1)]
    assert [NearestNeighborMixing(rule=rule).count_tolerated(7) for rule in rules] == [3, 3, 2, 1]


def test_the_rule_is_set_by_dotted_keys_and_saved():
    keys = {"name": "nnm", "rule.name": "krum", "rule.best": 2}
    scenario = configure(**{f"compression.replicas.{key}": value for key, value in keys.items()})
    assert scenario.compression.replicas == NearestNeighborMixing(rule=Krum(best=2))
    assert Scenario.from_dict(scenario.to_dict()) == scenario


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"faulty": 4, "rule": "median"}, "replicas.faulty: got 4"),
        ({"faulty": 3, "rule": "krum"}, "replicas.faulty: got 3"),
        ({"rule": {"name": "krum", "faulty": 3}}, "rule.faulty: got 3"),
        ({"faulty": 2, "rule": {"name": "krum", "best": 6}}, "rule.best: got 6"),
        ({"rule": "powersgd"}, "rule: got 'powersgd'"),
        ({"rule": {"name": "median", "beta": 0.9}}, "rule: got beta 0.9"),
    ],
)
def test_impossible_settings_are_rejected(settings, error):
    with pytest.raises(InputError, match=error):
        configure(compression={"replicas": {"name": "nnm", **settings}})


@pytest.mark.parametrize(
    ("compression", "shards", "tolerated"),
    [
        ({"replicas": "median"}, 1, 3),
        ({"replicas": "geometric_median"}, 1, 3),
        ({"replicas": "krum"}, 1, 2),
        ({"replicas": {"name": "nnm", "faulty": 1}}, 1, 1),
        ({"replicas": "krum"}, 3, 6),
        ({"shards": "median"}, 3, 1),
    ],
)
def test_more_attackers_than_assumed_are_allowed_with_a_warning(compression, shards, tolerated):
    def warns(workers):
        attack = {"name": "sign_flip", "workers": workers}
        scenario = configure(compression=compression, attack=attack, **{"mesh.shards": shards})
        return any(note.startswith("attack.workers") for note in build_job(scenario, build_task(scenario)).notes)

    assert (warns(tolerated), warns(tolerated + 1)) == (False, True)
