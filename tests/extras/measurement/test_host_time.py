"""The CPU time of collectives that a fitted link does not cover."""

import pytest
import torch.distributed as dist

import simdist
from simdist._src.extras.measurement import compute_clock, ranks
from simdist._src.extras.measurement.host_time import CpuUse, WarmCost, estimate_host_seconds, fit_warm_cost
from simdist._src.extras.measurement.result_file import write_result
from simdist._src.runs.scenario.overrides import override
from tests.extras.measurement.jobs import scenario


def test_the_warm_cost_ignores_one_late_wake_up():
    cpu_seconds = {10: 50.0, 40: 2.0, 160: 1.0, 640: 20.0, 1000: 302.0}
    assert fit_warm_cost(cpu_seconds, ranks=4) == pytest.approx((2, 300 / 1500))
    assert fit_warm_cost({10: 3.0, 40: 2.0, 160: 1.0}, ranks=2) == (2, 0)


@pytest.mark.parametrize(
    ("collective_seconds", "step_seconds", "expected"),
    [(30, 200, 2 * (30 - 3 * 2 - 100 * 0.1)), (30, 50, 100 - 50), (10, 200, 0)],
    ids=["copies", "no free core", "covered by the link"],
)
def test_the_host_adds_the_excess_or_what_the_cores_need(collective_seconds, step_seconds, expected):
    use = CpuUse(calls=3, collective_seconds=collective_seconds, least_step_seconds=100)
    assert estimate_host_seconds(use, WarmCost(2, 0.1), 100, 2, step_seconds) == pytest.approx(expected)


@pytest.mark.parametrize(("cpu", "wall", "expected"), [(3, 10, 3), (10, 4, 4)])
def test_a_collective_counts_all_threads_but_no_more_than_its_duration(monkeypatch, cpu, wall, expected):
    monkeypatch.setattr(dist, "all_reduce", lambda: None)
    clock = compute_clock.ComputeClock("cpu", is_alone=False)
    for _ in range(2):
        with clock.time_step(), monkeypatch.context() as patch:
            patch.setattr(compute_clock.time, "process_time", iter([100, 100 + cpu]).__next__)
            patch.setattr(compute_clock.time, "perf_counter", iter([7, 7 + wall]).__next__)
            dist.all_reduce()
    assert clock.collectives == [expected]


@pytest.mark.parametrize(
    ("policy", "shards", "optimizer", "expected"),
    [("none", 1, 3, CpuUse(4, 5, 6)), ("dataflow", 1, 5, CpuUse(7, 0, 9)), ("dataflow", 2, 5, CpuUse(7, 8, 9))],
)
def test_the_update_bears_the_cost_of_the_overlap_policy(monkeypatch, policy, shards, optimizer, expected):
    def time_steps(timed, *_):
        if timed.overlap.policy == "none":
            return {"forward": 1, "backward": 2, "optimizer": 3}, CpuUse(4, 5, 6), []
        return {"forward": 1.5, "backward": 6, "optimizer": 0.5}, CpuUse(7, 8, 9), []

    monkeypatch.setattr(ranks, "_time_steps", time_steps)
    replicated = override(scenario(), {"mesh.replicas": 2, "mesh.shards": shards, "overlap": policy})
    phases, use, _ = ranks._time_computation(replicated, None, None, is_alone=True)
    assert phases == {"forward": 1, "backward": 2, "optimizer": optimizer}
    assert use == expected


def test_a_faster_overlapped_job_shortens_all_phases_alike(monkeypatch):
    jobs = iter([{"forward": 2, "backward": 4, "optimizer": 2}, {"forward": 1, "backward": 2.5, "optimizer": 0.5}])
    monkeypatch.setattr(ranks, "_time_steps", lambda *_: (next(jobs), CpuUse(0, 0, 0), []))
    replicated = override(scenario(), {"mesh.replicas": 2, "overlap": "dataflow"})
    phases, *_ = ranks._time_computation(replicated, None, None, is_alone=True)
    assert phases == {"forward": 1, "backward": 2, "optimizer": 1}


@pytest.mark.parametrize(("policy", "total"), [("none", 15), ("dataflow", 11)])
def test_an_overlapped_step_lasts_as_long_as_that_of_its_slowest_rank(policy, total):
    profiles = [{"forward": 3, "backward": 5, "optimizer": 2}, {"forward": 1, "backward": 3, "optimizer": 7}]
    replicated = override(scenario(), {"mesh.replicas": 2, "overlap": policy})
    phases = ranks._combine_phases(replicated, profiles, max)
    assert [*phases.values()] == pytest.approx([seconds * total / 15 for seconds in (3, 5, 7)])


def test_the_host_time_lengthens_a_step_that_overlaps(tmp_path):
    measured = override(scenario(), {"mesh.replicas": 2, "overlap": "dataflow", "network.bandwidth": "1Mbit/s"})
    steps = []
    for host in (0, 0.25):
        profile = {"forward": 0.1, "backward": 0.2, "optimizer": 0.1, "host": host}
        file = tmp_path / f"{host}.yaml"
        write_result(file, {"machine": {}, "methods": {"one": {"scenario": measured.to_dict(), "profile": profile}}})
        steps.append(simdist.plan(measured, {"compute.profile": str(file)}).step_seconds)
    assert steps[1] - steps[0] == pytest.approx(0.25)


def test_headers_are_counted_apart_from_the_payload(monkeypatch, tmp_path):
    (tmp_path / "io").write_text("rchar: 5\nwchar: 1144\nsyscr: 7\nsyscw: 3\n")
    monkeypatch.setattr(ranks, "_IO_COUNTERS", tmp_path / "io")
    assert ranks._count_written_bytes().tolist() == [1000, 144]
