"""The overlap that a report gives all its runs suits each of them, whatever their order."""

from types import SimpleNamespace

import pytest

from simdist.runs.retime.link_alignment import _gains, align_link_use
from simdist.runs.retime.run_simulator import RunSimulator
from simdist.timing.overlap import DDP, FSDP, Dataflow, NoOverlap
from tests.results.reporting.planned_runs import plan_run

#: Buckets that the small model fills during the backward pass.
SMALL_DDP = DDP(bucket=4096, first_bucket=4096)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("policies", "shards", "expected", "note"),
    [
        ((FSDP(prefetch=0), FSDP()), (2, 2), FSDP(), "fsdp, overlap.prefetch=1;"),
        ((FSDP(), FSDP(prefetch=2)), (2, 2), FSDP(prefetch=2), "fsdp, overlap.prefetch=2;"),
        ((Dataflow(buckets=1), Dataflow(buckets=4)), (2, 2), Dataflow(buckets=4), "dataflow, overlap.buckets=4;"),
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


@pytest.mark.parametrize(("own", "highest", "gains"), [(1e6, 1e9, True), (1e6, None, False), (None, 1e9, False)])
def test_connections_are_tried_at_the_highest_bandwidth_if_the_run_has_one(own, highest, gains):
    def simulate(run, changes):
        has_both = changes.keys() == {"network.bandwidth", "network.parallel_connections"}
        return {"simulated_seconds": [1.0, 2.0 if has_both else 3.0]}

    changes = {"network.parallel_connections": 2}
    assert _gains(SimpleNamespace(bandwidth=own), changes, highest, SimpleNamespace(simulate=simulate)) == gains
