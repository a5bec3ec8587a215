"""A launched script sends and computes what it does on real gloo processes, and what a scenario with its model does."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import simdist
from analysis.fidelity.training import predict
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.frontend.api.results import Run
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.operation_log import read_program
from simdist._src.runs.timing_builders import build_step_simulator
from tests.extras.launcher import call_table, gloo_script
from tests.warm_python import WARM_PYTHON

pytestmark = pytest.mark.usefixtures("warm_host")

#: Three ranks divide none of the model's dimensions, so FSDP2 pads all its shards.
WORLD = 3
#: The third step of each method.
STEADY = {method: number * gloo_script.STEPS + 3 for number, method in enumerate(gloo_script.METHODS)}
#: What the flight recorder of torch 2.13 calls the operations that newer versions tell apart.
NEWER_NAMES = {
    "_all_gather_base": "all_gather",
    "_reduce_scatter_base": "all_reduce",
    "all_to_all_single": "all_to_all",
}
ITEM_BYTES = {"Half": 2, "Float": 4, "Int": 4, "Double": 8, "Long": 8}


@pytest.fixture(scope="module")
def launched(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("launched")
    return simdist.launch(gloo_script.__file__, [folder], workers=WORLD, out=folder / "run")


@pytest.fixture(scope="module")
def called(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("called")
    settings = {"compute.launch": 0}  # the operators that prepare a call then take next to no time
    return simdist.launch(call_table.__file__, [folder], workers=WORLD, out=folder / "run", settings=settings)


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("gloo")
    done = WARM_PYTHON.run(gloo_script.__file__, folder, WORLD)
    if "Timeout (" in done.stderr:  # real gloo can stall in this script, which says nothing about the launcher
        print(done.stderr)
        done = WARM_PYTHON.run(gloo_script.__file__, folder, WORLD)
    assert done.returncode == 0, done.stderr
    return read_ranks(folder)


def read_ranks(folder: Path) -> list[dict[str, Any]]:
    return [json.loads((folder / f"{rank}.json").read_text("utf-8")) for rank in range(WORLD)]


def describe_entry(entry: dict[str, Any]) -> tuple[str, int]:
    """Return a flight recorder entry's operation and the bytes of its full buffer."""
    name = entry["profiling_name"].removeprefix("gloo:")
    side = "input" if "reduce_scatter" in name else "output"
    tensors = zip(entry[f"{side}_sizes"], entry[f"{side}_dtypes"], strict=True)
    return NEWER_NAMES.get(name, name), sum(math.prod(shape) * ITEM_BYTES[dtype] for shape, dtype in tensors)


def build_scenario(method: str) -> Scenario:
    return override(predict.scenario(method, WORLD, {}), {"compute.profile": None})


@cache
def record_scenario(method: str) -> StepOps:
    scenario = build_scenario(method)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        [outcome] = engine.steps(1, 1)
    return outcome.ops


def sum_pass_flops(waves: Iterable[WaveOps]) -> list[float]:
    ops = [op for wave in waves for op in wave if isinstance(op, ComputeOp)]
    return [math.fsum(op.flops for op in ops if op.purpose == purpose) for purpose in ("forward", "backward")]


@pytest.mark.slow
@pytest.mark.external
def test_calls_and_bytes_are_those_of_the_flight_recorder(launched: Run, real: list[dict[str, Any]]) -> None:
    ledger = launched.ledger
    assert set(ledger.op) == {"all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"}
    # gloo carries out a reduce-scatter as an all-reduce of the whole input, and records it as one.
    names = ledger.op.replace("reduce_scatter", "all_reduce").where(ledger.purpose != "barrier", "barrier")
    ours = list(zip(names, ledger.payload_bytes, strict=True))
    for rank in real:
        assert list(map(describe_entry, rank["entries"])) == ours


@pytest.mark.slow
@pytest.mark.external
def test_losses_and_outputs_are_those_of_gloo(launched: Run, real: list[dict[str, Any]]) -> None:
    for ours, theirs in zip(read_ranks(launched.folder.parent), real, strict=True):
        assert ours["losses"] == pytest.approx(theirs["losses"], rel=1e-5)
        assert ours["losses"][-1] < 0.8 * ours["losses"][0]
        assert ours["outputs"] == theirs["outputs"]


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("name", call_table.CALLS)
def test_a_call_returns_or_raises_what_it_does_on_gloo(called: Run, real: list[dict[str, Any]], name: str) -> None:
    ours = [rank[name] for rank in read_ranks(called.folder.parent)]
    assert ours == [rank["calls"][call_table.CALLS[name].like or name] for rank in real]
    assert any("raised" in result for result in ours) == name.startswith("invalid")


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("name", [name for name, row in call_table.CALLS.items() if row.sent is not None])
def test_a_call_sends_the_closed_form(called: Run, name: str) -> None:
    step = 1 + list(call_table.CALLS).index(name)
    assert called.ledger.sent_bytes_total[called.ledger.step == step].sum() == call_table.CALLS[name].sent


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("name", [name for name, row in call_table.CALLS.items() if row.overlaps is not None])
def test_computation_overlaps_with_a_call_unless_it_was_waited_for(called: Run, name: str) -> None:
    row = called.steps.iloc[list(call_table.CALLS).index(name)]
    assert row.compute_seconds > 0
    assert row.hidden_comm_seconds / row.compute_seconds == pytest.approx(
        float(bool(call_table.CALLS[name].overlaps)), abs=1e-3
    )


@pytest.mark.slow
@pytest.mark.external
def test_fsdp2_makes_the_calls_of_mesh_shards(launched: Run) -> None:
    rows = launched.ledger[launched.ledger.step == STEADY["fsdp"]]
    ops = [op for wave in record_scenario("fsdp") for op in wave if isinstance(op, CollectiveOp)]
    ours = Counter(zip(rows.op, rows.purpose, rows.tensor, rows.payload_bytes, strict=True))
    assert ours == Counter((op.op, op.purpose, op.tensor, op.payload_bytes) for op in ops)


@pytest.mark.slow
@pytest.mark.external
def test_ddp_has_the_buckets_of_mesh_replicas(launched: Run) -> None:
    """A scenario's ledger has a row per unit, and its overlap policy regroups them into buckets."""
    rows = launched.ledger[launched.ledger.step == STEADY["ddp"]]
    tasks = build_scenario("ddp").overlap.graph(record_scenario("ddp")).tasks
    buckets = [(task.collective.op, task.payload_bytes) for task in tasks if task.collective]
    assert list(zip(rows.op, rows.payload_bytes, strict=True)) == buckets


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("method", STEADY)
def test_sent_bytes_and_flops_are_those_of_the_scenario(launched: Run, method: str) -> None:
    scenario, ops, step = build_scenario(method), record_scenario(method), STEADY[method]
    sent = Ledger(scenario.mesh.shape, build_step_simulator(scenario).plans).step_bytes(ops)
    assert launched.ledger.sent_bytes_total[launched.ledger.step == step].sum() == sent
    log = read_program(launched.folder / "program.json")
    assert isinstance(log, EventLog)
    for indices, reports in zip(log.wave_indices, log.reports, strict=True):
        start, end = sorted(reports)[step - 2 : step]
        assert sum_pass_flops(log.waves[index] for index in indices[start:end]) == sum_pass_flops(ops)


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    ("method", "device_streams", "policy"), [("fsdp", True, "fsdp"), ("fsdp", False, "none"), ("ddp", True, "ddp")]
)
def test_recorded_streams_take_as_long_as_the_overlap_policy(
    launched: Run, tmp_path: Path, method: str, device_streams: bool, policy: str
) -> None:
    """Both get the same profile, because a scenario also counts the FLOPs and kernels of its optimizer."""
    (profile := tmp_path / "profile.yaml").write_text("forward: 30ms\nbackward: 60ms\noptimizer: {adamw: 10ms}\n")
    compute = {"compute.device": "custom", "compute.peak_flops": 1e10, "compute.profile": str(profile)}
    settings = {**compute, "network.bandwidth": "1Gbit/s"}
    [run] = launched.retime({**settings, "overlap.device_streams": device_streams})
    scenario = override(build_scenario(method), {**settings, "overlap": {"policy": policy}})
    expected = build_step_simulator(scenario).simulate(record_scenario(method)).duration
    assert run.steps.simulated_seconds.diff()[STEADY[method] - 1] == pytest.approx(expected, rel=1e-6)
