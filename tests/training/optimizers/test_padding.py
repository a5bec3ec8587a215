"""The all-zero matrices that pad a stack cost no bytes, time or planned memory, unless a setting asks for them."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

import simdist
from simdist import Scenario
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.communication.ledger import summarize_padding
from simdist._src.extras.planner.core import plan
from simdist._src.frontend.commands.plan_summary import describe_factor_padding
from simdist._src.reports.compare.warnings import list_warnings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.training.optimizers import MeshShape, Stack
from simdist._src.training.optimizers.moments import exchange_entries
from tests.runs.resumed_runs import call
from tests.training.optimizers.catalogue import CASES, with_owners

__all__ = ["call"]

ROWS = 128
COLUMNS = 16
BANDWIDTH = 8e6
RULES = {
    case.id: replace(case, rule=with_owners(case.rule))
    for case in CASES
    if case.rule.by_matrix and case.sent is not None
}
MUON = {"name": "muon", "lr": 0.02, "form": "owner"}
ORTH_DION = {"name": "orth_dion", "lr": 0.02, "rank": 4}
#: (replicas, shards, matrices). Most have fewer matrices than shards, or an owner with fewer than the others.
LAYOUTS = [
    (1, 64, 2),
    (1, 4, 10),
    (2, 16, 3),
    (1, 1, 3),
    (1, 2, 1),
    (1, 3, 4),
    (1, 8, 8),
    (1, 32, 33),
    (3, 4, 5),
    (4, 1, 5),
]


def make_scenario(optimizer, replicas, shards, matrices, **changes):
    settings = {
        "steps": 4,
        "workload": {"name": "teacher", "rows": ROWS, "columns": COLUMNS, "matrices": matrices},
        "mesh": {"replicas": replicas, "shards": shards},
        "network": {"topology": "star", "bandwidth": BANDWIDTH, "latency": 0},
    }
    return override(Scenario(**settings, optimizer=optimizer), changes)


def list_transfers(estimate):
    """Return the ledger entry and the (start, end) seconds of each of the optimizer's collectives."""
    _, entries, indices = estimate.ledger.index_rows()
    columns = estimate.ledger.columns()
    rows = zip(indices, columns["start_seconds"], columns["end_seconds"], strict=True)
    return [(entries[index], (start, end)) for index, start, end in rows if entries[index].purpose == "optimizer"]


def count_bytes(*arguments, **changes):
    """Return the optimizer's bytes per worker and step."""
    estimate = plan(make_scenario(*arguments, **changes))
    return sum(entry.sent_bytes_per_worker for entry, _ in list_transfers(estimate)) / estimate.steps


@pytest.mark.slow(quick=8)
@pytest.mark.cover(16, ids=["1-64-2", "1-4-10", "2-16-3", "orth_dion-", "muon-"])
@pytest.mark.parametrize(("replicas", "shards", "matrices"), LAYOUTS)
@pytest.mark.parametrize("name", RULES)
def test_ledger_has_the_documented_bytes(name, replicas, shards, matrices):
    expected = RULES[name].sent(ROWS, COLUMNS, matrices, MeshShape(replicas, shards))
    assert count_bytes(RULES[name].rule, replicas, shards, matrices) == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize(("replicas", "shards", "matrices"), LAYOUTS[:3])
@pytest.mark.parametrize("name", ["muon", "normuon", "dion2", "dion", "orth_dion", "orth_dion all to all"])
@pytest.mark.parametrize(("codec", "width"), [("bf16", 2), ("int8(bucket=1)", 5)])
def test_codecs_scale_the_documented_bytes(codec, width, name, replicas, shards, matrices):
    """With a scale of four bytes for each element, int8 takes five, and no odd chunk leaves a bucket half empty."""
    expected = RULES[name].sent(ROWS, COLUMNS, matrices, MeshShape(replicas, shards))
    statistics = count_bytes(RULES[name].rule, replicas, shards, matrices, **{"wire.statistics": "fp64"}) - expected
    sent = count_bytes(RULES[name].rule, replicas, shards, matrices, **{"wire.factors": codec})
    assert sent == pytest.approx((expected - statistics) * width / 4 + statistics, rel=0.02 if replicas > 1 else 1e-12)


@pytest.mark.parametrize(("matrices", "owned"), [(2, 1), (11, 2)])
def test_the_busiest_owner_determines_the_time_of_an_all_to_all(matrices, owned):
    transfers = list_transfers(plan(make_scenario(MUON, 1, 8, matrices, steps=1)))
    seconds = max(end for _, (_, end) in transfers) - min(start for _, (start, _) in transfers)
    assert seconds == pytest.approx(2 * owned * 7 / 8 * ROWS * COLUMNS * 32 / BANDWIDTH, rel=0.01)


@pytest.mark.parametrize(("collectives", "copies"), [("ring", 2), ("direct", 7)])
def test_the_busiest_link_determines_the_time_of_a_reduction(collectives, copies):
    """A link of the ring carries both factors. With direct messages, an owner's link carries one of each other rank."""
    transfers = list_transfers(plan(make_scenario(ORTH_DION, 1, 8, 2, steps=1, **{"network.collectives": collectives})))
    seconds = {entry.op: end - start for entry, (start, end) in transfers if entry.op != "all_reduce"}
    expected = copies * COLUMNS * 4 * 32 / BANDWIDTH
    assert seconds == pytest.approx({"reduce_to_owners": expected, "gather_from_owners": expected}, rel=0.01)


@pytest.mark.parametrize("policy", ["none", "fsdp", "dataflow"])
def test_unequal_owners_add_no_latency(policy):
    changes = {"steps": 1, "network.latency": 10, "overlap.policy": policy}
    bare, padded = (
        plan(make_scenario(MUON, 2, 4, 5, **changes, **{"mesh.send_padding": sent})) for sent in (False, True)
    )
    assert bare.step_seconds == pytest.approx(padded.step_seconds, abs=1)


def test_a_shared_link_carries_no_padding():
    network = {"topology": "sites", "site_size": 4, "bandwidth": BANDWIDTH, "latency": 0, "collectives": "direct"}
    estimate = plan(make_scenario(MUON, 1, 8, 1, steps=1, network=network))
    crossing = ROWS * COLUMNS * 4 / 2
    assert [end - start for _, (start, end) in list_transfers(estimate)] == pytest.approx(
        2 * [8 * crossing / BANDWIDTH], rel=0.05
    )
    without = plan(make_scenario({"name": "adamw", "lr": 0.02}, 1, 8, 1, steps=1, network=network))
    assert estimate.bottleneck_bytes_per_step - without.bottleneck_bytes_per_step == 2 * crossing


def list_flops(estimate):
    """Return the FLOPs of the optimizer's computations, by their names."""
    flops = {}
    for op in (op for wave in estimate._all_ops[0] for op in wave if op.purpose == "optimizer"):
        if isinstance(op, ComputeOp) and op.tensor.startswith("matrices"):
            flops[op.what] = flops.get(op.what, 0) + op.flops
    return flops


@pytest.mark.slow
@pytest.mark.cover(10)
@pytest.mark.parametrize("name", [name for name in RULES if "dion" in name and name[:5] not in ("dion2", "dion3")])
def test_only_the_work_of_owners_is_charged_for_a_full_stack(name):
    """On eight shards, an owner has one matrix. All other work is proportional to their number."""
    plans = (plan(make_scenario(RULES[name].rule, 1, 8, count, steps=1)) for count in (2, 4, 8))
    two, four, eight = (sum(flops for what, flops in list_flops(one).items() if what != "update") for one in plans)
    assert eight - four == pytest.approx(2 * (four - two))
    assert (2 * two - four > 1e-6) == (name != "orth_dion svd")


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [MUON, ORTH_DION, {**ORTH_DION, "orthonormalization": "all_to_all"}], ids=str)
def test_tensor_parallel_workers_send_no_padding(optimizer):
    def estimate(depth, sends_padding):
        mesh = {"mesh.tensor": 4, "mesh.shards": 2, "mesh.send_padding": sends_padding}
        return simdist.plan("llama3-8b", {"workload.depth": depth, "optimizer": optimizer, **mesh})

    bare = estimate(3, False)
    padded = estimate(3, True)
    assert bare.sent["optimizer", "tensor"] == pytest.approx(3 / 8 * estimate(8, False).sent["optimizer", "tensor"])
    share = 1 - bare.ledger.total_bytes / padded.ledger.total_bytes
    assert summarize_padding(padded.ledger.count_entries()) == pytest.approx({"padding_share": share})


def test_planned_memory_has_padding_only_if_it_is_sent():
    bare, padded = (plan(make_scenario(MUON, 1, 8, 2, **{"mesh.send_padding": sent})) for sent in (None, True))
    assert bare.memory.held["stack_padding"] == 0
    assert padded.memory.held["stack_padding"] == 2 * 6 * ROWS * COLUMNS * 4 / 8
    # An owner's buffer for a whole matrix is needed either way.
    assert bare.memory.moments["none"][-1].working == padded.memory.moments["none"][-1].working


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("optimizer", "replicas", "setting"),
    [
        (ORTH_DION, 1, {"mesh.send_padding": True}),
        (MUON, 1, {"mesh.matrix_batches": "owners"}),
        (MUON, 2, {"mesh.send_padding": True}),
    ],
)
def test_requested_padding_changes_no_parameter_and_is_reported(tmp_path, call, optimizer, replicas, setting):
    scenario = make_scenario(optimizer, replicas, 4, 3, steps=1)
    bare = simdist.run(scenario, tmp_path / "bare", progress=False)
    (tmp_path / "padded.yaml").write_text(override(scenario, setting).to_yaml())
    output = call("run", tmp_path / "padded.yaml", "--out", tmp_path / "padded")[1]
    padded = simdist.load(tmp_path / "padded")
    share = 1 - bare.summary["sent_bytes_total"] / padded.summary["sent_bytes_total"]
    assert share > 0
    assert padded.summary["params_sha256"] == bare.summary["params_sha256"]
    assert "padding_share" not in bare.summary
    assert padded.summary["padding_share"] == pytest.approx(share)
    assert padded.retime({"network.bandwidth": 1e9}).summary["padding_share"].item() == pytest.approx(share)
    warnings = list_warnings([read_run(tmp_path / "bare"), read_run(tmp_path / "padded")])
    for text in (output, " ".join(warnings), *describe_factor_padding(plan(override(scenario, setting)))):
        assert text.count(f"{share:.1%}") == 1


@pytest.mark.parametrize(("rank", "real_rows"), [(0, 2), (1, 1)])
@pytest.mark.parametrize("dummies", [0, 1])
def test_an_exchange_sends_no_dummy_and_returns_zeros_in_the_padding(rank, real_rows, dummies):
    stack = Stack.of(["a", "b"], (3, 5), rows=2, count=2 + dummies, mesh=MeshShape(1, 2), decay=0.0)
    shards = SimpleNamespace(share=lambda x, dim: x.chunk(2, dim)[rank])
    worker = SimpleNamespace(dealt=lambda x, dim: x, mesh=SimpleNamespace(shards=shards))

    async def fill(sent):
        assert sent.shape == (2, 2, 5)
        return torch.full_like(sent, 7)

    expected = torch.zeros(2 + dummies, 2, 5)
    expected[:2, :real_rows] = 7
    assert torch.equal(asyncio.run(exchange_entries(stack, torch.zeros_like(expected), worker, fill)), expected)
