"""A scenario knows which of its keys the user has set."""

import simdist
from simdist._src.runs.scenario.given_keys import list_given_keys
from simdist._src.runs.scenario.overrides import override
from simdist.optimizers import Muon


def test_overrides_add_only_their_own_keys_and_a_new_component_has_none_of_the_former():
    scenario = simdist.Scenario(workload="teacher", optimizer=Muon(lr=0.1, mu=0.9), evaluation={"every": "auto"})
    watched = {"evaluation.every", "evaluation.of", "optimizer.mu", "workload.rows", "workload.columns"}
    assert list_given_keys(scenario) & watched == {"evaluation.every", "optimizer.mu"}
    changed = override(scenario, {"workload.rows": 3, "optimizer.name": "sgd", "optimizer.lr": 0.1})
    assert list_given_keys(override(changed, {"seed": 1})) & watched == {"evaluation.every", "workload.rows"}
    assert override(scenario, {"seed": 0}) == scenario
