"""What a former recording lacks is concluded from its schedule and from its other operations."""

import pytest

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.runs.storage.migration.recordings import (
    has_custom_schedule,
    keeps_replicas_apart,
    lacks_costs,
    may_score_averages,
)


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        (None, (False, False, False)),
        ("pipeline", (False, False, False)),
        ({"name": "diloco"}, (True, False, False)),
        ({"name": "gossip"}, (True, True, False)),
        ("mine.py:Mine", (True, False, True)),
    ],
)
def test_the_schedule_tells_whether_the_replicas_differ(schedule, expected):
    scenario = {"schedule": schedule}
    assert (may_score_averages(scenario), keeps_replicas_apart(scenario), has_custom_schedule(scenario)) == expected


@pytest.mark.parametrize(("methods", "expected"), [([], False), ([""], True), (["muon"], False), (["", "muon"], False)])
def test_costs_are_missing_if_no_update_names_its_optimizer(methods, expected):
    updates = tuple(ComputeOp(1.0, purpose="optimizer", method=method) for method in methods)
    assert lacks_costs([((ComputeOp(1.0, purpose="forward"),), updates)]) == expected
