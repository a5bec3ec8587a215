"""The range of a planned step follows its split into compute and communication."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.step_range import HIGH, LOW, could_tie, count_critical_seconds, estimate_step_range
from simdist._src.runs.scenario import Scenario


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


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["every_step", "diloco", "gossip"])
def test_a_bandwidth_bound_step_is_no_faster_than_its_link_allows(schedule: str) -> None:
    estimate = plan_teacher(
        mesh={"replicas": 2, "shards": 1},
        schedule={"name": schedule, **({"every": 2} if schedule == "diloco" else {})},
        network={"topology": "star", "bandwidth": "1kbit/s"},
    )
    step = estimate.step_seconds
    assert estimate.step_range == pytest.approx((step, step * (1 + HIGH.communication)), rel=1e-3)


@pytest.mark.slow
def test_hidden_communication_raises_the_high_estimate() -> None:
    network = {"topology": "star", "bandwidth": "1Gbit/s"}
    estimate = plan_teacher(mesh={"replicas": 1, "shards": 2}, network=network, overlap={"policy": "fsdp"})
    compute, exposed, hidden = (estimate.split[f"{key}_seconds"] for key in ("compute", "exposed_comm", "hidden_comm"))
    assert hidden > 0
    extra = HIGH.compute * compute + HIGH.communication * (exposed + hidden)
    assert estimate.step_range[1] - estimate.step_seconds == pytest.approx(extra)


def build_estimate(step, compute, hidden=0.0, optimizer=0.0, batch=1, error=0.0, **settings):
    (scenario,) = build_plan_scenarios("llama3-8b", settings, {}).values()
    split = {"compute_seconds": compute, "hidden_comm_seconds": hidden, "exposed_comm_seconds": step - compute}
    busy = {"forward": compute - optimizer, "optimizer": optimizer}
    times = {"step_seconds": step, "step_error": error, "split": split, "busy": busy}
    return SimpleNamespace(scenario=scenario, global_batch=batch, **times)


@pytest.mark.parametrize(
    ("estimate", "expected"),
    [
        ({"step": 30, "compute": 20, "hidden": 5}, (30 - 6, 30 + 6 + 0.28 * 15)),
        ({"step": 30, "compute": 20, "hidden": 18}, (28, 30 + 6 + 0.28 * 28)),
        ({"step": 30, "compute": 20, "hidden": 5, "compute.mfu": 0.3}, (30 - 1.6, 30 + 1.6 + 0.28 * 15)),
        ({"step": 30, "compute": 20, "mesh.tensor": 8}, (24, 36 + 2.8)),
        ({"step": 30, "compute": 20, "mesh.tensor": 8, "network.server_size": 4}, (24, 165)),
        ({"step": 30, "compute": 12, "mesh.stages": 3, "accumulate": 3}, (24, 36 + 2.8)),
    ],
)
def test_the_range_scales_compute_and_adds_a_share_of_all_communication(estimate, expected):
    assert estimate_step_range(build_estimate(**estimate)) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "ties"), [(2 * 11.9, True), (2 * 12.0, False)])
def test_a_tie_allows_for_slower_transfers_and_half_of_the_optimizers_time(step, ties):
    # The leader may take 10 + 0.28 * 5 + 0.25 seconds, and the other method 0.3 seconds less per equal batch.
    leader = build_estimate(10, 5, optimizer=0.5)
    assert could_tie(leader, build_estimate(step, 10, optimizer=1.2, batch=2)) == ties


@pytest.mark.slow
def test_without_stages_only_the_compute_time_is_critical() -> None:
    estimate = plan_teacher(mesh={"replicas": 2, "shards": 1}, compute={"mfu": 0.4, "speeds": {1: 0.25}})
    assert count_critical_seconds(estimate) == estimate.split["compute_seconds"] > sum(estimate.busy.values())


@pytest.mark.parametrize(("errors", "is_tied"), [((0, 0), False), ((3, 0), True), ((0, 3), True)])
def test_a_tie_allows_for_the_sampling_error_of_either_step(errors, is_tied):
    leader, other = (build_estimate(step, step, error=error) for step, error in zip((20, 22), errors, strict=True))
    assert could_tie(leader, other) == is_tied
