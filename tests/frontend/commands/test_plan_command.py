"""``simdist plan``: models, options, tables, output folders and errors."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.network.builtin_topologies.rail_optimised import H100_SERVER_RATE
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.extras.planner.memory import SAFETY_MARGIN, resolve_compute_dtype
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import load_scenario, override
from simdist._src.runs.storage.recorder import read_rows
from simdist._src.training.parallelism.memory_model import MemorySnapshot
from simdist.network import RailOptimised

Call = Callable[..., tuple[int, str]]
SMALL = {
    "workload": {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 16, "batch": 1},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "adamw", "lr": 0.01},
}
FACTORY = str(Path(__file__).with_name("user_factory.py"))


@pytest.fixture
def call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Call:
    """Call the command line in this process; return its exit status, and what it wrote to stdout or stderr."""
    monkeypatch.setenv("COLUMNS", "150")

    def called(*arguments: str) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            app(list(arguments), prog_name="simdist")
        status = int(ended.value.code or 0)
        captured = capsys.readouterr()
        return status, captured.err if status else captured.out

    return called


def point(model: str, **changes: Any) -> Scenario:
    (scenario,) = build_plan_scenarios(model, changes, {}).values()
    return scenario


@cache
def gpt2() -> RunEstimate:
    """GPT-2 as it is planned where nothing is said."""
    return plan(point("gpt2-124m"))


@pytest.mark.slow
def test_a_preset_is_planned_over_optimizers_into_folders_that_can_be_priced_again(call: Call, tmp_path: Path) -> None:
    out = tmp_path / "plans"
    status, text = call("plan", "gpt2-124m", "--over", "optimizer.name=adamw,dion", "--out", str(out))
    assert status == 0
    for shown in ("124,439,808 parameters", "param_gather, shards", "exposed communication", "fits"):
        assert shown in text
    both = json.loads((out / "plan.json").read_text())["plans"]
    assert set(both) == {"adamw", "dion"}
    assert load_scenario(str(out / "dion")).optimizer.rank_fraction == 0.25
    for name in both:
        rows = read_rows(out / name / "ledger.parquet")
        sent = sum(row["sent_bytes_total"] for row in rows)
        assert sent == pytest.approx(both[name]["sent_bytes_total"], rel=1e-12)
        assert json.loads((out / name / "plan.json").read_text()) == both[name]
        assert json.loads((out / name / "summary.json").read_text())["engine"] == "plan"
    # a plan at another bandwidth is what the re-timed plan says
    assert call("retime", str(out), "--set", "network.bandwidth=10Gbit/s")[0] == 0
    slower = plan(point("gpt2-124m", **{"network.bandwidth": "10Gbit/s"}))
    priced = pq.read_table(out / "adamw" / "retimed" / "bandwidth=10Gbit-s" / "steps.parquet")
    assert priced["simulated_seconds"].to_pylist() == [slower.step_seconds]


@pytest.mark.slow
def test_one_plan_is_one_folder(call: Call, tmp_path: Path) -> None:
    small = ("plan", "gpt2-124m", "--set=workload.depth=1", "--out", str(tmp_path / "plan"))
    assert call(*small, "--set=steps=2")[0] == 0
    assert len(read_rows(tmp_path / "plan" / "steps.parquet")) == 2
    status, text = call(*small)
    assert status == 2
    assert "already holds a plan" in text


@pytest.mark.slow
def test_throughput_is_in_what_batches_are_counted_in(call: Call) -> None:
    text = call("plan", f"{FACTORY}:make_net", "--verbose")[1]
    assert "batch per worker: 40 tokens" in text
    assert "tokens per second" in text
    # a step has all micro-batches
    planned = plan(point("gpt2-124m", **{"accumulate": 3, "workload.depth": 2}))
    per_second = 3 * 8 * planned.samples / planned.step_seconds
    assert f" {per_second:,.0f} " in call("plan", "gpt2-124m", "-v", "--set=accumulate=3", "--set=workload.depth=2")[1]


COMPARED = f"""
from simdist import Scenario, StudySettings, Sweep, TuningSettings
def scenario():
    return Scenario.from_dict({SMALL!r})
METHODS = {{"as it is": {{}}, "top-1 %": {{"wire.grads": "topk(fraction=0.01)"}}}}
def sweep():
    return Sweep(base=scenario(), methods=METHODS, over={{"seed": [0, 1]}})
"""
STUDIED = """
def study():
    rules = {"SGD": {"optimizer.name": "sgd"}, "Dion": {"optimizer": {"name": "dion"}}}
    tuning = TuningSettings(over={"optimizer.lr": [0.1, 0.2]}, methods={"Dion": {"optimizer.rank": [2, 4]}})
    return StudySettings(base=scenario(), methods=rules, tuning=tuning)
"""


@pytest.mark.slow
def test_what_a_file_compares_is_planned_method_by_method(call: Call, tmp_path: Path) -> None:
    file, out = tmp_path / "mine.py", tmp_path / "plans"
    file.write_text(COMPARED)
    status, text = call("plan", str(file), "--out", str(out))
    assert status == 0
    assert "as it is ┃ top-1 %" in " ".join(text.split())
    plans = json.loads((out / "plan.json").read_text())["plans"]
    assert [*plans] == ["as-it-is", "top-1"], "no plan depends on a seed"
    sent = {name: one["sent_bytes_total"] for name, one in plans.items()}
    full, less = (plan(load_scenario(str(out / name))) for name in plans)
    assert less.scenario.codecs["grads"] == "topk(fraction=0.01)"
    assert sent["top-1"] == less.to_dict()["sent_bytes_total"] < sent["as-it-is"] == full.to_dict()["sent_bytes_total"]
    # who says what to compare means the scenario
    assert "wire.grads of method" not in call("plan", str(file), "--over=wire.grads=bf16,int8")[1]
    assert "wire.grads of method 'top-1 %'" in call("plan", str(file), "--set=wire.grads=int8")[1]
    (tmp_path / "study.py").write_text(COMPARED + STUDIED)
    found = json.loads(call("plan", str(tmp_path / "study.py"), "--json")[1])["plans"]
    assert [*found] == ["SGD", "Dion"], "a study goes before a sweep"


def test_keys_inside_of_a_method_s_optimizer_count(call: Call) -> None:
    rules = {"Dion": {"optimizer": {"name": "dion", "rank": 8}}}
    sweep = Sweep(base=point("gpt2-124m"), methods=rules, over={"optimizer.rank": [2, 4]})
    found = [one.optimizer.rank for one in build_plan_scenarios(sweep, {}, {}).values()]
    assert found == [2, 4]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.torch.jit:DeprecationWarning")  # torch.compile imports what torch deprecates
def test_compiled_modules_are_planned_as_they_are_written() -> None:
    written, compiled = (plan(point(f"{FACTORY}:{name}")) for name in ("make_net", "make_compiled"))
    assert compiled.flops == written.flops
    assert compiled.memory.in_use() == written.memory.in_use()
    assert compiled.step_seconds == written.step_seconds


@pytest.mark.slow
def test_who_shares_a_link_is_said_above_the_table(call: Call) -> None:
    shared = "8 workers behind"
    star = ("--set=network.topology=star", "--set=network.workers_per_host=8")
    assert shared in call("plan", f"{FACTORY}:make_net", *star)[1]
    assert re.search(r"\b8 \w+ network cards .*8 GPUs", call("plan", f"{FACTORY}:make_net")[1])
    one = call("plan", f"{FACTORY}:make_net", "--set=network.cards=1")[1]
    assert re.search(r"\b1 \w+ network card .*8 GPUs", one)


@pytest.mark.slow
def test_cards_of_which_one_server_has_no_use_are_said_to_decide_nothing(call: Call) -> None:
    text = call("plan", f"{FACTORY}:make_net", "--over", "network.bandwidth=1Gbit/s,100Gbit/s")[1]
    assert re.search("Same time .*network.bandwidth=1Gbit/s to 100Gbit/s", text)


@pytest.mark.slow
def test_a_factory_is_planned_by_its_units(call: Call) -> None:
    status, text = call("plan", f"{FACTORY}:make_net", "--set", "optimizer.name=muon", "--verbose")
    assert status == 0
    assert "19,268 parameters" in text
    planned = plan(point(f"{FACTORY}:make_net"))
    computing = [op for wave in planned.ops[0] for op in wave if isinstance(op, ComputeOp)]
    route = ["root", "blocks.0", "blocks.1", "blocks.2", "root"]
    assert [op.tensor for op in computing if op.purpose == "forward"] == route
    # 40 tokens through three blocks of two layers of 32 x 64, and the read-out
    assert planned.flops["forward"] == 2 * 40 * (3 * 2 * 32 * 64 + 32 * 100)
    assert planned.memory.known


def test_a_factory_may_be_larger_than_any_machine() -> None:
    planned = plan(point(f"{FACTORY}:make_huge", **{"workload.inputs": f"{FACTORY}:huge_inputs"}))
    assert planned.parameters == 10**11
    assert planned.memory.verdict == "does not fit"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["llama3-9b"], "Did you mean 'llama3-8b'?"),
        (["no/such/file.py"], "does not exist"),
        ([f"{FACTORY}:make_other"], "has no 'make_other'"),
        ([f"{FACTORY}:make_nothing"], "expected an nn.Module"),
        ([f"{FACTORY}:make_huge"], "example_inputs()"),
        ([f"{FACTORY}:make_steered"], "tensor values"),
        (["gpt2-124m", "--set", "optimizer.rank=4"], "got an unknown key"),
        (["gpt2-124m", "--over", "optimizer.name=adam"], "expected one of"),
        (["gpt2-124m", "--set", "workload.context=2048"], "context of at most 1024"),
        (["gpt2-124m", "--over", "mesh.shards=8,8"], "twice"),
    ],
)
def test_bad_input_is_answered_with_what_to_write(call: Call, arguments: list[str], said: str) -> None:
    status, text = call("plan", *arguments)
    assert status == 2
    assert said in " ".join(text.split())


@pytest.mark.slow
def test_a_factory_cannot_be_run(call: Call, tmp_path: Path) -> None:
    assert call("plan", f"{FACTORY}:make_net", "--out", str(tmp_path / "plan"))[0] == 0
    status, text = call("run", str(tmp_path / "plan"), "--quiet", "--out", str(tmp_path / "run"))
    assert status == 2
    assert "without data" in text


@pytest.mark.slow
def test_models_are_listed(call: Call) -> None:
    status, text = call("list", "models")
    assert status == 0
    assert "llama3-405b" in text
    assert "assumed" in text


# -- memory -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_memory_of_a_plan_by_hand() -> None:
    """Llama 3 8B on 8 shards with AdamW: 4 bytes a number and state, 2 where it works; one unit ahead."""
    planned = plan(point("llama3-8b"))
    numbers = planned.parameters
    root = 2 * 128256 * 4096 + 4096
    block = (numbers - root) // 32
    memory = planned.memory
    assert memory.held["parameters"] == numbers * 4 / 8
    # two means, and one counter of steps in each stack
    assert memory.held["optimizer_state"] == pytest.approx(2 * numbers * 4 / 8, abs=100)
    assert memory.held["stack_padding"] == memory.held["compression_memory"] == 0
    assert memory.device == 80e9
    moments = {(one.what, one.unit, one.stretch): one for one in memory.moments["none"]}
    # the root stays gathered; the second block runs, its buffer is there, and the third block's comes in
    second = moments["forward", "blocks.1", 2]
    assert (second.parameters, second.buffers) == (2 * (root + block), 2 * 2 * block)
    assert (second.unreduced, second.reduced) == (0, 0)
    # on the way back the second block's gradients are copied into a buffer of 4 bytes a number; those of the head wait
    # for the embedding's, and blocks 2 to 31 are reduced
    back = moments["reduce", "blocks.1", None]
    assert (back.parameters, back.buffers) == (2 * root, 2 * block)
    assert back.unreduced == 2 * (128256 * 4096 + 4096) + 2 * block + 4 * block
    assert back.reduced == 4 * 31 * block / 8
    last = memory.moments["none"][-1]
    assert (last.what, last.reduced, last.working) == ("optimizer", numbers * 4 / 8, numbers * 4 / 8)


def test_memory_of_ddp_by_hand() -> None:
    """All gradients, and from the first step on a copy of them in buckets; weights again in the passes' format."""
    planned = plan(point("llama3-8b", **{"mesh.shards": 1, "mesh.replicas": 8, "overlap": "ddp"}))
    memory, numbers = planned.memory, planned.parameters
    first, last = memory.moments["none"][0], memory.moments["none"][-1]
    assert (first.unreduced, last.unreduced) == (4 * numbers, 2 * 4 * numbers)
    assert max(one.parameters for one in memory.moments["none"]) == 2 * numbers
    assert memory.reserved() == memory.in_use()
    assert memory.verdict == "does not fit"


@pytest.mark.slow
def test_activations_follow_the_working_format_the_batch_and_checkpointing() -> None:
    eager = {"compute.software": "eager"}  # a fused loss has no float32 copies of the logits
    one = plan(point("gpt2-124m", **eager))
    assert resolve_compute_dtype(one.scenario) == torch.bfloat16
    found = [_passing(one.memory.peak(way)) for way in ("none", "selective", "full")]
    assert found == sorted(found, reverse=True)
    assert found[0] > 1.3 * found[2]
    wide, two = (plan(point("gpt2-124m", **eager, **{key: value})).memory for key, value in WIDER)
    # losses are computed in single precision either way
    assert 1.2 * found[0] < _passing(wide.peak()) < 2 * found[0]
    assert _passing(two.peak()) == pytest.approx(2 * found[0], rel=1e-2)
    # A codec leaves the passes alone.
    assert resolve_compute_dtype(point("gpt2-124m", **{"wire.params": "qsdp"})) == torch.bfloat16


def _passing(moment: MemorySnapshot) -> float:
    return moment.activations + moment.working


WIDER: list[tuple[str, Any]] = [("precision.param_dtype", "float32"), ("workload.batch", 2)]


@pytest.mark.slow
def test_dummies_of_stacks_are_counted_apart() -> None:
    """12 blocks of GPT-2 have 48 matrices of 768 x 768 and 12 of each other shape; owners are 8."""
    held = plan(point("gpt2-124m", **{"optimizer.name": "muon", "mesh.send_padding": True})).memory.held
    # the embedding's 50,257 rows are 7 short of equal chunks
    assert held["parameters"] == (124_439_808 + 7 * 768) * 4 / 8
    # parameters and momentum of 4 dummies of both shapes of the MLP
    assert held["stack_padding"] == 2 * 2 * 4 * 768 * 3072 * 4 / 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "verdict"),
    [("h100", "fits"), ("cpu-core", "not known")],
)
def test_the_verdict_is_of_the_device(device: str, verdict: str) -> None:
    small = {"workload.depth": 1, "compute.device": device}
    assert plan(point("gpt2-124m", **small)).memory.verdict.endswith(verdict)


@pytest.mark.slow
def test_a_device_of_ones_own_has_the_memory_that_it_is_given() -> None:
    own = {"compute.device": "custom", "compute.peak_flops": 1e14, "compute.memory": 10**9, "workload.batch": 32}
    needed = plan(point("gpt2-124m", **own)).memory
    assert needed.device == 10**9
    sizes = {
        SAFETY_MARGIN * needed.reserved() + 1: "fits",
        needed.reserved() + 1: "fits with little to spare",
        SAFETY_MARGIN * needed.reserved("selective") + 1: "fits with activation_checkpointing: selective",
        SAFETY_MARGIN * needed.reserved("full") + 1: "fits with activation_checkpointing: full",
        needed.in_use("full") + 1: "does not fit",
    }
    for memory, verdict in sizes.items():
        assert replace(needed, device=memory).verdict == verdict


@pytest.mark.slow
def test_formats_of_the_passes_can_be_planned_without_text() -> None:
    """What a loss would be rounded to is asked of runs only: a plan has no losses."""
    common = {"wire.params": "bf16", "wire.grads": "fp32", "compute.mfu": 0.4}
    halved, single = (
        plan(point("gpt2-124m", **{"precision.param_dtype": name, **common})) for name in ("bfloat16", "float32")
    )
    # plain float32 on an H100 has a fifteenth of the rate
    assert single.split["compute_seconds"] > 10 * halved.split["compute_seconds"]


@pytest.mark.slow
def test_servers_keep_their_links_where_another_network_joins_them() -> None:
    """Two data centres: NVLink inside, whatever is between; what the device's servers have."""
    far = {"mesh.replicas": 2, "network.topology": "wan", "network.regions": {"a": 8, "b": 8}}
    assert point("llama3-8b", **far).network.local_bandwidth == H100_SERVER_RATE
    # a re-timing of the plan has the same
    again = override(point("llama3-8b", **{"mesh.replicas": 2}), far)
    assert again.network == point("llama3-8b", **far).network
    # and a server of eight is one island, not two of four
    islands = point("llama3-8b", **{"mesh.replicas": 2, "network.topology": "two-level"}).network
    assert (islands.island_size, islands.island_latency) == (8, RailOptimised().server_latency)
    assert point("llama3-8b", **far, **{"compute.device": "a100"}).network.local_bandwidth == 1.92e12
    assert point("llama3-8b", **far, **{"network.local_bandwidth": "1Gbit/s"}).network.local_bandwidth == 1e9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "steps"),
    [
        ({"schedule": {"name": "diloco", "every": 3}, "mesh.replicas": 2}, 3),
        ({"schedule": {"name": "diloco", "every": 3}, "optimizer.name": "muon_bp", "optimizer.period": 2}, 6),
        ({"schedule": {"name": "diloco", "every": 3}, "steps": 1}, 1),
        ({}, 1),
    ],
)
def test_a_plan_looks_at_as_many_steps_as_differ(changes: dict[str, Any], steps: int) -> None:
    """A step without the meeting of DiLoCo's replicas would seem to send nothing between them."""
    (scenario,) = build_plan_scenarios("gpt2-124m", {**changes, "workload.depth": 1}, {}).values()
    estimate = plan(scenario)
    assert estimate.steps == estimate.scenario.steps == steps


def test_the_point_that_cannot_be_planned_is_named(call: Call, tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text(json.dumps(SMALL))
    status, text = call("plan", str(tmp_path / "a.yaml"), "--over", "schedule.name=every_step,async_server")
    assert status == 2
    assert "schedule=async_server: " in text
