"""Lockstep collectives whose size differs between process groups equal those of the event engine."""

import json
import shutil
from dataclasses import replace

import pandas as pd
import pytest
import torch

import simdist
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, join_groups
from simdist._src.engines import block_sum
from simdist._src.engines.lockstep import StepOutcome
from simdist._src.engines.step_reports import StepAssembler, StepReporter
from simdist._src.engines.worker_partition import split_into_blocks
from simdist._src.runs.storage.operation_log import ProgramFile
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist.errors import InputError
from simdist.program import MeshShape, together
from tests.engines.test_block_collectives import OPS, own, run_alone, run_blocks
from tests.runs.recipes import make_scenario
from tests.training.schedules.test_invariants import assert_same_run

ROWS = {"mesh.shards": 3, "compression.replicas": {"name": "touched_rows", "codec": "int4"}}
THRESHOLD = {"mesh.shards": 2, "wire.grads": "threshold"}
LINKS = {"topology": "two-level", "island_size": 3, "bandwidth": "10Mbit/s"}
#: A GPU loses time to the kernels of collectives.
GPUS = {"compute.device": "a100", "network": LINKS, "mesh.replicas": 3}
CASES = {
    "rows": {**ROWS, **GPUS, "overlap.policy": "dataflow", "network.collectives": "auto"},
    "both axes": {**THRESHOLD, **GPUS, "overlap.policy": "dataflow", "overlap.buckets": 2},
    "slow start": {**THRESHOLD, "steps": 1, "network.initial_window": 1, "network.mtu": 150},
    "blocking": ROWS,
    "micro-batches": {**THRESHOLD, "accumulate": 5},
    "local steps": {**ROWS, "schedule": {"name": "diloco", "every": 2}},
}


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    def train(settings, on_step=None):
        folder = tmp_path_factory.mktemp("unequal") / "run"
        return simdist.run(make_scenario(settings), folder, progress=False, on_step=on_step)

    return train


@pytest.fixture(scope="module")
def one_step(train):
    return train({**ROWS, "steps": 1})


def list_rows(run, keys):
    rows = run.ledger.merge(keys)
    return rows.sort_values(["step", "tensor", "op", "codec", "payload_bytes", "end_seconds"], ignore_index=True)


def list_traced_bytes(run):
    events = json.loads((run.folder / "trace.json").read_text("utf-8"))["traceEvents"]
    return {(event["pid"], event.get("args", {}).get("payload_bytes")) for event in events}


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("case", CASES)
def test_lockstep_equals_the_event_engine(case, train):
    ours = train(CASES[case])
    events = train({**CASES[case], "engine.lockstep": False})
    assert ours.scenario.lockstep
    for key in ("params_sha256", "sent_bytes_total", "bottleneck_bytes_per_step"):
        assert ours.summary[key] == events.summary[key], key
    pd.testing.assert_frame_equal(ours.steps[[*TIME_COLUMNS]], events.steps[[*TIME_COLUMNS]], rtol=1e-9, atol=1e-15)
    keys = ours.ledger.loc[ours.ledger.groups == 1, ["step", "tensor", "op", "axis", "codec"]].drop_duplicates()
    assert list_rows(ours, keys).payload_bytes.nunique() > 1
    pd.testing.assert_frame_equal(list_rows(ours, keys), list_rows(events, keys), rtol=1e-9, atol=0)


@pytest.mark.slow
def test_retiming_and_resuming_are_exact(train):
    other = {"network.bandwidth": "1Mbit/s", "overlap.policy": "dataflow"}
    fresh = train({**ROWS, **other})
    stopped = train(ROWS, on_step=lambda row: row["step"] == 2)
    resumed = simdist.resume(stopped, settings=other, progress=False)
    assert_same_run(resumed, fresh)
    (retimed,) = simdist.retime(resumed, {"network.bandwidth": "1Mbit/s"})
    assert retimed.ledger.equals(fresh.ledger)


@pytest.mark.slow
def test_trace_shows_each_workers_own_bytes(one_step):
    sizes = one_step.ledger.query("tensor == 'embed.weight' and axis == 'replicas'").payload_bytes.tolist()
    assert len(set(sizes)) > 1
    assert {(shard, size) for shard, size in enumerate(sizes)} <= list_traced_bytes(one_step)


@pytest.mark.slow
def test_resuming_keeps_the_kind_of_engine(train):
    stopped = train({**ROWS, "engine.lockstep": False}, on_step=lambda row: row["step"] == 2)
    resumed = simdist.resume(stopped, settings={"engine.lockstep": None}, progress=False)
    assert resumed.scenario.engine.lockstep is False
    assert resumed.summary["params_sha256"] == train(ROWS).summary["params_sha256"]


@pytest.mark.slow
def test_the_stacked_engine_has_the_same_ledger(train):
    assert_same_run(train({**ROWS, "engine.name": "stacked"}), train(ROWS))


def test_paced_workers_leave_lockstep():
    assert not make_scenario({**ROWS, "network.mode": "paced"}).lockstep


@pytest.mark.slow
@pytest.mark.cover(ids=["rows-3"])
@pytest.mark.parametrize("actors", [3, 4])
@pytest.mark.parametrize("settings", [ROWS, {**THRESHOLD, "mesh.replicas": 3}], ids=["rows", "threshold"])
def test_ray_equals_inline(settings, actors, train, warm_actors):
    assert_same_run(train({**settings, "engine.name": "ray", "engine.actors": actors}), train(settings))


@pytest.mark.slow(quick=12)
@pytest.mark.parametrize("actors", [2, 4, 5, 12])
@pytest.mark.parametrize("op", OPS)
def test_any_partition_gives_the_same_values_and_record(monkeypatch, op, actors):
    monkeypatch.setattr(block_sum, "MIN_SAVED_BYTES", 200)  # only the larger sums take several rounds
    mesh = MeshShape(4, 3)

    async def ask(worker):
        x = own(worker.index, 4 * (1, 8, 1)[worker.index % 3], 4)
        return await together(OPS[op](worker.mesh.replicas, x), worker.mesh.shards.sum(x[0]))

    expected, record = run_alone(ask, mesh)
    blocks = split_into_blocks(mesh.workers, actors, None, 1)
    values, records = run_blocks(ask, mesh, "fp32", blocks)
    torch.testing.assert_close(values, expected, rtol=0, atol=0)
    reports = [StepReporter(not index).report(StepOutcome(1, ops, {})) for index, ops in enumerate(records)]
    assert StepAssembler(mesh, blocks).assemble(reports).ops == record
    unequal, equal = record[0]
    assert [8 * one.payload_bytes // unequal.payload_bytes for one in unequal.by_group] == [1, 8, 1]
    assert not equal.by_group


def make_op(*sizes):
    return join_groups([CollectiveOp("all_reduce", "replicas", "grad_reduce", "x", "fp32", size) for size in sizes])


def test_a_process_reports_only_the_waves_that_changed():
    reporter = StepReporter(is_first=True)
    assembler = StepAssembler(MeshShape(2, 2), [range(4)])
    work = (ComputeOp(1.0),)
    steps = [(work, (make_op(4, 8),)), (work, (make_op(4, 4),), work), (work,)]
    for ops, changed in zip(steps, [[0, 1], [1, 2], []], strict=True):
        outcome = StepOutcome(1, ops, {"train_loss": 1.0})
        report = reporter.report(outcome)
        assert [*report.changed] == changed
        assert assembler.assemble([report]) == outcome


def test_stored_steps_share_their_unchanged_waves():
    program = ProgramFile()
    steps = [((ComputeOp(1.0),), (make_op(4, size),)) for size in (4, 8, 12, 8)]
    added = list(map(program.add, steps))
    assert added == steps
    assert added[2][0] is added[0][0]
    data = json.loads(json.dumps(program.to_plain()))
    assert [waves[0] is None for waves in data["structures"]] == [False, True, True]
    assert ProgramFile.from_plain(data).ops() == steps


@pytest.mark.slow
@pytest.mark.parametrize("damage", [lambda ops: ops[:-1], lambda ops: (replace(ops[0], axis="shards"), *ops[1:])])
def test_damaged_groups_are_rejected(damage, one_step, tmp_path):
    run = simdist.load(shutil.copytree(one_step.folder, tmp_path / "run"))
    file = run.folder / "program.json"
    (step,) = ProgramFile.from_plain(json.loads(file.read_text("utf-8"))).ops()
    program = ProgramFile()
    program.add(
        tuple(
            tuple(replace(op, by_group=damage(op.by_group)) if getattr(op, "by_group", ()) else op for op in wave)
            for wave in step
        )
    )
    file.write_text(json.dumps(program.to_plain()), "utf-8")
    with pytest.raises(InputError, match="by_group"):
        simdist.retime(run, {"network.bandwidth": "1Mbit/s"})


def test_a_metric_is_the_mean_over_the_workers_of_all_processes():
    workers = StepOutcome(1, (), {"x": 1.5}, worker_reports=[{"x": 1.0}, {"x": 2.0}])
    cohort = StepOutcome(1, (), {"x": 9.0}, worker_reports=[{"x": 9.0}])
    reports = [StepReporter(is_first=True).report(workers), StepReporter(is_first=False).report(cohort)]
    assert StepAssembler(MeshShape(5, 1), [range(2), range(2, 5)]).assemble(reports).report == {"x": 6.0}
