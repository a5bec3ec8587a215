"""Plans on GPU presets: published proportions, a measured step, and the range."""

import json

import pytest

import simdist
from simdist._src.extras.planner.crossover import find_crossover
from simdist._src.extras.planner.retiming import retime_step, scale_slow_links
from simdist._src.extras.planner.step_range import could_tie
from simdist._src.runs.measured_step import parse_measured_step
from simdist._src.runs.retime.runner import retime_run
from simdist.errors import InputError
from tests.extras.planner.few_families import keep_families

SMALL = {"workload.depth": 2, "workload.context": 2048, "workload.batch": 4}
SITES = {"sites": 2, "gpus_per_site": 2, "link": "1Gbit/s,10ms"}
SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("nccl")
model = torch.nn.Sequential(*(torch.nn.Linear(4096, 4096, bias=False) for _ in range(2))).cuda().bfloat16()
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters())
for _ in range(5):
    model(torch.ones(8192, 4096, device="cuda", dtype=torch.bfloat16)).sum().backward()
    optimizer.step()
"""


def plan(changes=(), **options):
    return simdist.plan("llama3.2-1b", SMALL | dict(changes), **options)


def time_token(estimate):
    return (estimate.busy["forward"] + estimate.busy["backward"]) / estimate.global_batch


@pytest.mark.slow
@pytest.mark.external
def test_a_token_at_128k_context_costs_twice_one_at_4k():
    """Megatron-LM on B200: 82 and 173 us (MooreThreads/SimuMax at 4dcaae513ba7)."""
    common = {"workload.depth": 12, "mesh.shards": 1, "compute.device": "b200"}
    short, long = (simdist.plan("llama3-70b", common | {"workload.context": size}) for size in (4096, 131072))
    assert time_token(long) / time_token(short) == pytest.approx(173 / 82, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("software", ["eager", "fused"])
def test_small_micro_batches_are_bound_by_launches(software):
    """nanotron on 8 H100s: 18.98 s and 4.66 s (Hugging Face's Ultra-Scale Playbook)."""
    common = {"workload.kv_heads": 32, "workload.context": 4096, "mesh.shards": 1, "mesh.tensor": 8}
    common["compute.software"] = software
    small, large = (
        simdist.plan("llama3.2-1b", common | {"workload.batch": batch, "accumulate": 16 // batch}) for batch in (1, 16)
    )
    assert small.step_seconds / large.step_seconds == pytest.approx(18.98 / 4.66, rel=0.3)


@pytest.mark.slow
@pytest.mark.parametrize("device", ["rtx4090", "l40s", "b200", "a100"])
def test_a_device_brings_its_own_links(device):
    named = plan({"compute.device": device})
    assert named.scenario.network.server_bandwidth == plan(cluster=[f"8x{device}"]).scenario.network.server_bandwidth
    assert not any("server_bandwidth" in note for note in named.notes)


def test_a_given_mfu_keeps_the_links_of_the_device():
    device = {"compute.device": "rtx4090"}
    assert plan({**device, "compute.mfu": 0.4}).scenario.network == plan(device).scenario.network


def test_float8_is_faster_only_where_the_device_has_it():
    for device, is_faster in (("h100", True), ("a100", False)):
        plain, float8 = (plan({"compute.device": device, "precision.matmul": dtype}) for dtype in (None, "fp8"))
        assert (time_token(float8) < time_token(plain)) == is_faster
        assert float8.ledger.sha256() == plain.ledger.sha256()
        assert any(note.startswith("precision.matmul") for note in float8.notes)


@pytest.mark.slow
def test_a_fused_loss_keeps_no_float32_logits():
    eager, fused = (plan({"compute.software": name}).memory.in_use() for name in ("eager", "fused"))
    logits = 4 * 2048 * 128256
    assert eager - fused == pytest.approx(10 * logits, rel=0.1)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1.5s", 1.5), ("425 ms/step", 0.425), (2.0, 2.0), ("4k tokens/s", 2.0), ("500tok/s/GPU", 4.0)],
)
def test_a_measured_speed_gives_the_seconds_of_a_step(text, seconds):
    assert parse_measured_step(text).to_seconds(8000, 4) == seconds


@pytest.mark.parametrize("text", ["52000", "fast", "-1s", "0 tokens/s", "3 steps/s"])
def test_an_unclear_speed_is_rejected(text):
    with pytest.raises(InputError, match=f"--measured: got '{text}'"):
        parse_measured_step(text)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("layout", [{}, {"mesh.shards": 16, "activation_checkpointing": "full"}, {"mesh.tensor": 2}])
def test_the_measured_setup_takes_the_measured_time(layout):
    scaled = plan(**SITES, measured="0.2s", measured_on=layout)
    alone = plan({"mesh.shards": 2, **layout, "compute.scale": scaled.scenario.compute.scale})
    assert alone.step_seconds == pytest.approx(0.2, rel=1e-3)


def test_a_measurement_narrows_the_range():
    estimated = plan()
    measured = plan(measured=estimated.step_seconds)
    assert measured.step_seconds == pytest.approx(estimated.step_seconds, rel=1e-3)
    low, high = estimated.step_range
    assert low < measured.step_range[0] < measured.step_seconds < measured.step_range[1] < high < 2 * low


@pytest.mark.parametrize(
    ("changes", "options", "key"),
    [
        ({}, {"measured": "1us"}, "--measured"),
        ({"compute.scale": 2.0}, {"measured": "1s"}, "compute.scale"),
        ({}, {"measured_on": {"accumulate": 2}}, "--measured-on"),
    ],
)
def test_a_measurement_that_cannot_apply_is_rejected(changes, options, key):
    with pytest.raises(InputError, match=key):
        plan(changes, **options)


def test_tensor_parallelism_across_servers_has_a_note_and_a_wider_range():
    within, across = (plan({"workload.kv_heads": 32, "mesh.shards": 1, "mesh.tensor": size}) for size in (8, 16))
    assert across.step_range[1] / across.step_seconds > 2 > within.step_range[1] / within.step_seconds
    assert [any(note.startswith("mesh.tensor") for note in one.notes) for one in (within, across)] == [False, True]


@pytest.mark.slow
def test_methods_tie_only_if_their_errors_can_reverse_the_order():
    every_step, often, rarely = (
        plan({"schedule": schedule}, **SITES)
        for schedule in ("every_step", {"name": "diloco", "every": 50}, {"name": "diloco", "every": 55})
    )
    assert rarely.step_seconds < often.step_seconds
    assert could_tie(rarely, often)
    assert not could_tie(rarely, every_step)


@pytest.mark.slow
def test_at_the_crossover_the_best_method_equals_one_site(monkeypatch):
    keep_families(monkeypatch, "DiLoCo")
    ranking = simdist.rank_methods("llama3.2-1b", SMALL, **SITES)
    crossover = find_crossover(ranking)
    method = next(one for one in ranking.methods if one.candidate.label == crossover.method)
    seconds = retime_step(method.plan, scale_slow_links(method.plan.scenario, crossover.bandwidth / 1e9))
    alone = ranking.one_site.plan
    assert seconds / method.plan.global_batch == pytest.approx(alone.step_seconds / alone.global_batch, rel=0.01)
    assert crossover.range[0] < crossover.bandwidth < crossover.range[1]
    assert ranking.to_dict()["tied"][0] == ranking.methods[0].candidate.label


@pytest.mark.usefixtures("warm_host")
@pytest.mark.slow
def test_a_launch_stores_the_scale_of_its_measured_step(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    options = {"measured": "327680 tokens/s", "measured_on": {"launch.tokens_per_step": 16384}}
    run = simdist.launch(tmp_path / "train.py", workers=2, out=tmp_path / "run", shapes_only=True, **options)
    fast = {"topology": "rail-optimised", "bandwidth": "400Gbit/s", "latency": "1us", "collectives": "nccl"}
    rows = retime_run(run.folder, {"network": [fast, run.settings["network"]]}).rows
    assert [summary["step_seconds"] for _, summary in rows] == pytest.approx(
        [0.05, run.summary["step_seconds"]], rel=1e-3
    )
    stored = json.loads((run.folder / "program.json").read_text())
    operators = [op["operators"] for wave in stored["waves"] for op in wave if op.get("purpose") == "forward"]
    assert operators[0]["eager_calls"] == 2


@pytest.mark.parametrize(
    ("changes", "fits"),
    [
        ({}, False),
        ({"compute.mfu": 0.4}, False),
        ({"compute.software": "eager"}, False),
        ({"compute.software": "fused"}, True),
        ({"compute.loss_chunks": 8}, True),
    ],
    ids=str,
)
def test_a_plan_relies_on_a_fused_loss_only_if_it_is_named(changes, fits):
    assert plan({"workload.batch": 8, "compute.memory": "30GB", **changes}).memory.fits() == fits


@pytest.mark.slow
def test_the_logits_of_the_loss_are_counted_apart():
    passes = [op for wave in plan({}).ops[0] for op in wave if getattr(op, "operators", None)]
    assert sum(op.operators.logits for op in passes) == 3 * 4 * 2048 * 128256
