"""Settings that name the wrong link get specific advice, and a valid layout gets none."""

import pytest

from simdist import Scenario
from simdist._src.extras.planner.site_spans import measure_spans
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.resume_validation import check_timing_keys
from simdist.errors import InputError


def test_shards_may_span_sites():
    scenario = Scenario(
        steps=1,
        workload={"name": "teacher"},
        optimizer={"name": "sgd", "lr": 0.1},
        mesh={"replicas": 2, "shards": 4},
        network={"topology": "sites", "site_size": 2},
    )
    assert measure_spans(scenario) == {"replicas": 2, "shards": 2}
    assert not build_job(scenario, build_task(scenario)).notes


@pytest.mark.parametrize(("key", "advice"), [("bandwidth", "network.bandwidth"), ("steps", "--set steps=")])
def test_retiming_names_the_key_that_was_meant(key, advice):
    with pytest.raises(InputError, match=advice):
        check_timing_keys([key])
