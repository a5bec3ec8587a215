"""The overlap that a report gives all its runs suits each of them, whatever their order."""

import pytest

import simdist
from simdist._src.clock.timing.overlap import DDP, FSDP, Dataflow, NoOverlap
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.simulation.link_alignment import align_link_use
from simdist._src.reports.simulation.run_simulator import RunSimulator
from tests.reports.page.planned_runs import plan_run

#: Buckets that the small model fills during the backward pass.
SMALL_DDP = DDP(bucket=4096, first_bucket=4096)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("policies", "shards", "expected", "note"),
    [
        ((FSDP(prefetch=0), FSDP()), (2, 2), FSDP(), "fsdp, overlap.prefetch=1;"),
        ((FSDP(), FSDP(prefetch=2)), (2, 2), FSDP(prefetch=2), "fsdp, overlap.prefetch=2;"),
        ((FSDP(), Dataflow(buckets=4)), (2, 2), Dataflow(buckets=4), "dataflow, overlap.buckets=4;"),
        ((NoOverlap(), Dataflow()), (2, 2), Dataflow(), "dataflow;"),
        ((Dataflow(in_turn=False), Dataflow()), (2, 2), Dataflow(), "dataflow, overlap.in_turn=true;"),
        ((SMALL_DDP, FSDP()), (1, 1), FSDP(), "fsdp;"),
        ((SMALL_DDP, FSDP()), (1, 2), FSDP(), "fsdp;"),
        ((DDP(), NoOverlap()), (1, 2), FSDP(), "fsdp;"),
    ],
)
def test_runs_get_the_same_overlap_in_either_order(tmp_path, policies, shards, expected, note):
    runs = [
        plan_run(tmp_path, wire, optimizer="AdamW", overlap=policy, **{"mesh.shards": count, "wire.grads": wire}).record
        for wire, policy, count in zip(("fp32", "bf16"), policies, shards, strict=True)
    ]
    simulator = RunSimulator()
    for ordered in (runs, runs[::-1]):
        aligned, sentences, _ = align_link_use(ordered, simulator, ())
        assert [simulator.read_settings(run).overlap for run in aligned] == [expected, expected]
        assert f"retimed with overlap.policy={note}" in sentences[0]


def test_a_run_keeps_its_own_buckets(tmp_path):
    policies = [Dataflow(buckets=1, in_turn=False), Dataflow(buckets=2), Dataflow(buckets="auto")]
    runs = [
        plan_run(tmp_path, wire, optimizer="AdamW", overlap=policy, **{"wire.grads": wire}).record
        for wire, policy in zip(("fp32", "bf16", "fp16"), policies, strict=True)
    ]
    simulator = RunSimulator()
    aligned, _, _ = align_link_use(runs, simulator, ())
    assert [simulator.read_settings(run).overlap for run in aligned] == [Dataflow(buckets=1), *policies[1:]]


@pytest.mark.parametrize("latency", ["20us", "30ms"])
def test_connections_do_not_depend_on_the_link_and_are_stated_where_they_matter(tmp_path, latency):
    settings = {"overlap": Dataflow(), "network.wan_window": "1kB", "network.latency": latency}
    plan_run(tmp_path, "AdamW", **settings)
    run = plan_run(tmp_path, "DiLoCo", optimizer="AdamW", schedule={"name": "diloco", "every": 2}, **settings)
    comparison = build_comparison([tmp_path])
    shared = comparison.first_runs["DiLoCo"]
    assert [comparison.first_runs["AdamW"].connections, shared.connections] == [None, pytest.approx(1.5, abs=0.3)]
    assert ("DiLoCo" in comparison.alignment) == (latency == "30ms")
    far = {"network.latency": "30ms"}
    [expected] = simdist.retime(run, {**far, "network.parallel_connections": shared.connections})
    assert RunSimulator().simulate(shared, far)["simulated_seconds"][-1] == expected.summary["simulated_seconds"]
