"""Settings that name the wrong link or spread a replica over sites get specific advice."""

import pytest

from simdist import Scenario
from simdist.errors import InputError
from simdist.runs.builders import build_job, build_task
from simdist.runs.resume_validation import check_timing_keys


@pytest.mark.parametrize(("replicas", "shards", "is_noted"), [(2, 4, True), (2, 2, False), (1, 4, False)])
def test_a_replica_across_sites_is_noted(replicas, shards, is_noted):
    scenario = Scenario(
        steps=1,
        workload={"name": "teacher"},
        optimizer={"name": "sgd", "lr": 0.1},
        mesh={"replicas": replicas, "shards": shards},
        network={"topology": "sites", "site_size": 2},
    )
    notes = build_job(scenario, build_task(scenario)).notes
    assert any("network.site_size=4" in note for note in notes) == is_noted


@pytest.mark.parametrize(("key", "advice"), [("bandwidth", "network.bandwidth"), ("steps", "--set steps=")])
def test_retiming_names_the_key_that_was_meant(key, advice):
    with pytest.raises(InputError, match=advice):
        check_timing_keys([key])
