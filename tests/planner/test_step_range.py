"""With a given MFU, the range of a planned step follows its split into compute and communication."""

from __future__ import annotations

import pytest

from simdist.planner.core import RunEstimate, plan
from simdist.planner.step_range import HIGH, LOW
from simdist.scenario import Scenario


def plan_teacher(**settings: object) -> RunEstimate:
    workload = {"name": "teacher", "rows": 64, "columns": 64, "matrices": 3}
    optimizer = {"name": "adamw", "lr": 0.01}
    given = {"steps": 2, "workload": workload, "optimizer": optimizer, "compute": {"mfu": 0.4}}
    return plan(Scenario.from_dict({**given, **settings}))


def test_a_single_worker_has_only_the_compute_margins() -> None:
    estimate = plan_teacher(mesh={"replicas": 1, "shards": 1})
    step = estimate.step_seconds
    assert estimate.step_range == pytest.approx((step * (1 + LOW.compute), step * (1 + HIGH.compute)))
    assert estimate.to_dict()["step_seconds_range"] == list(estimate.step_range)


@pytest.mark.parametrize("schedule", ["every_step", "diloco", "gossip"])
def test_a_bandwidth_bound_step_is_no_faster_than_its_link_allows(schedule: str) -> None:
    estimate = plan_teacher(
        mesh={"replicas": 2, "shards": 1},
        schedule={"name": schedule, **({"every": 2} if schedule == "diloco" else {})},
        network={"topology": "star", "bandwidth": "1kbit/s"},
    )
    step = estimate.step_seconds
    assert estimate.step_range == pytest.approx((step, step * (1 + HIGH.communication)), rel=1e-3)


def test_hidden_communication_raises_the_high_estimate() -> None:
    network = {"topology": "star", "bandwidth": "1Gbit/s"}
    estimate = plan_teacher(mesh={"replicas": 1, "shards": 2}, network=network, overlap={"policy": "fsdp"})
    compute, exposed, hidden = (estimate.split[f"{key}_seconds"] for key in ("compute", "exposed_comm", "hidden_comm"))
    assert hidden > 0
    extra = HIGH.compute * compute + HIGH.communication * (exposed + hidden)
    assert estimate.step_range[1] - estimate.step_seconds == pytest.approx(extra)
