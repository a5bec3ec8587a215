"""A job has one set of defaults, whether a scenario, a template or a plan describes it."""

import random
from pathlib import Path

import numpy as np
import pytest
import torch

import simdist
import simdist.optim
from simdist import ComputeSettings, Scenario
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.replay import build_trace_variation
from simdist._src.clock.timing.compute.device_specs import PCIE, devices
from simdist._src.clock.timing.overlap import Dataflow, NoOverlap
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands.init_command import FILE, init_command
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import select_timed_rule
from simdist._src.training.optimizers.device_kernels import run_gpu_kernels
from simdist.errors import InputError
from simdist.network import Sites
from simdist.optimizers import Muon
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

MODEL = {"name": "byte_gpt", "width": 32, "depth": 2, "heads": 2, "context": 8, "batch": 2, "validation_batches": 1}
METHODS = {
    "adamw": {},
    "muon": {},
    "dion2": {},
    "orth_dion": {"rank": 4},
}
#: A preset stands for a job with mixed precision and NCCL. These settings make it the job of a scenario.
PLAIN_JOB = {"wire": {}, "precision": {}, "precision.param_dtype": None, "network.collectives": "ring"}
H100, RTX4090 = (8 * devices.get(name).links for name in ("h100", "rtx4090"))


def make_scenario(optimizer="adamw", **settings):
    section = {"name": optimizer, "lr": 0.01, **METHODS.get(optimizer, {})}
    return override(Scenario(steps=2, workload=MODEL, optimizer=section), settings)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("seed", range(8))
def test_bare_settings_template_and_plan_agree_on_drawn_comparisons(seed, tmp_path, monkeypatch):
    draw = random.Random(seed)
    sites, shards = draw.choice([2, 3]), draw.choice([1, 2])
    rate, latency = draw.choice(["10Mbit/s", "1Gbit/s", "100Gbit/s"]), draw.choice(["50us", "5ms"])
    device = draw.choice(["cpu-core", "h100", "rtx4090"])
    job = {
        "steps": 2,
        "workload": MODEL,
        "mesh": {"replicas": sites, "shards": shards},
        "network": {"topology": "sites", "site_size": shards, "bandwidth": rate, "latency": latency},
        "compute": {"device": device},
    }
    monkeypatch.chdir(tmp_path)
    init_command("hsdp")
    # Only the drawn keys are replaced, so that any other setting of the template counts.
    keys = {f"{name}.{key}": value for name in ("mesh", "network", "compute") for key, value in job[name].items()}
    template = override(load_scenario(str(FILE)), {**keys, "steps": 2, "workload": MODEL})
    bare, templated, planned = {}, {}, {}
    for name in draw.sample(list(METHODS), 2):
        optimizer = {"name": name, "lr": 0.01, **METHODS[name]}
        run = simdist.run(Scenario(**job, optimizer=optimizer), Path(name), progress=False)
        bare[name] = run.steps["simulated_seconds"][0]
        templated[name] = simdist.plan(override(template, {"optimizer": optimizer})).step_seconds
        named = {"optimizer": name, **{f"optimizer.{key}": value for key, value in METHODS[name].items()}}
        settings = {**PLAIN_JOB, **named, "workload": MODEL, "compute.device": device}
        plan = simdist.plan("gpt2-124m", settings, sites=sites, gpus_per_site=shards, link=f"{rate},{latency}")
        planned[name] = plan.step_seconds
    for other in (templated, planned):
        assert other == pytest.approx(bare, rel=1e-6)
        assert min(other, key=other.get) == min(bare, key=bare.get)


def test_bare_init_is_orth_dion_where_it_saves_bytes(call):
    assert call("init")[0] == 0
    scenario = load_scenario(str(FILE))
    assert (scenario.optimizer.name, scenario.mesh.replicas, scenario.mesh.shards) == ("orth_dion", 2, 4)
    assert scenario.network.site_size == scenario.mesh.shards


def test_overlap_follows_the_schedule():
    scenario = make_scenario(**{"mesh.replicas": 3})
    assert scenario.overlap == Dataflow(buckets="auto")
    racing = override(scenario, {"schedule": "async_server"})
    assert racing.overlap == NoOverlap()
    assert Scenario.from_dict(racing.to_dict()) == racing
    assert override(racing, {"schedule": "every_step"}).overlap == scenario.overlap
    assert override(racing, {"schedule": "every_step", "overlap": "none"}).overlap == NoOverlap()
    assert override(make_scenario(overlap="none"), {"schedule": "diloco"}).overlap == NoOverlap()
    with pytest.raises(InputError, match=r"overlap\.policy"):
        override(racing, {"overlap.policy": "fsdp"})


@pytest.mark.parametrize("name", ["muon", "normuon", "muon_bp", "dion2", "dion3", "numuon", "swan"])
@pytest.mark.parametrize(("shards", "form"), [(1, "gather"), (2, "owner")])
def test_form_follows_the_mesh(name, shards, form):
    scenario = make_scenario(name, **{"mesh.replicas": 2, "mesh.shards": shards})
    assert simdist.plan(scenario).sent == simdist.plan(override(scenario, {"optimizer.form": form})).sent


def test_muon_that_returns_parameters_has_owners():
    scenario = make_scenario("muon", **{"mesh.replicas": 2, "optimizer.returns": "params"})
    assert simdist.plan(scenario).sent == simdist.plan(override(scenario, {"optimizer.form": "owner"})).sent


@pytest.mark.parametrize(
    ("name", "key", "on_cpu", "on_gpu"),
    [
        ("muon", "ns_dtype", "same", "bfloat16"),
        ("dion2", "ns_dtype", "same", "bfloat16"),
    ],
)
def test_kernels_are_timed_for_the_device_and_leave_the_weights_alone(name, key, on_cpu, on_gpu, tmp_path):
    hashes = set()
    for device, own, other in (("cpu-core", on_cpu, on_gpu), ("h100", on_gpu, on_cpu)):
        scenario = make_scenario(name, **{"compute.device": device, "compute.launch": 0})
        default, *explicit = (
            simdist.plan(override(scenario, {f"optimizer.{key}": value})).step_seconds for value in ("auto", own, other)
        )
        assert default == explicit[0] != explicit[1]
        hashes.add(simdist.run(scenario, tmp_path / device, progress=False).summary["params_sha256"])
    assert len(hashes) == 1
    assert getattr(run_gpu_kernels(scenario.optimizer), key) == on_gpu


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"engine.device": "cuda"}, "bfloat16"),
        ({"engine.device": "cpu"}, "auto"),
        ({"engine.device": "cuda", "dtype": "float64"}, "auto"),
        ({"engine.device": "cuda", "compute.device": "cpu-core"}, "auto"),
    ],
    ids=str,
)
def test_a_run_on_a_gpu_computes_the_kernel_that_it_times(settings, expected):
    assert select_timed_rule(make_scenario("muon", **{"compute.device": "h100"} | settings)).ns_dtype == expected


def test_real_job_keeps_a_given_kernel():
    for rule in (Muon(lr=0.02, ns_dtype="same"), Muon(lr=0.02, kernel="svd")):
        assert run_gpu_kernels(rule) == rule


def test_servers_have_the_links_of_their_device():
    on_h100 = Scenario(workload=MODEL, optimizer={"name": "adamw", "lr": 0.01}, network=Sites())
    assert on_h100.network.server_bandwidth == H100
    assert on_h100.to_dict()["network"]["server_bandwidth"] == "2.9664Tbit/s"
    device = {"compute.device": "rtx4090"}
    followers = [
        Scenario(**{**dict(on_h100), "compute": ComputeSettings(device="rtx4090")}),
        override(Scenario.from_dict(on_h100.to_dict()), device),
        override(on_h100, {**device, "network.bandwidth": "1Mbit/s"}),
        override(make_scenario(**device), {"network": Sites()}),
        *build_plan_scenarios("gpt2-124m", {**device, "compute.mfu": 0.3}, {}).values(),
    ]
    assert [one.network.server_bandwidth for one in followers] == [RTX4090] * len(followers)
    (islands,) = build_plan_scenarios("gpt2-124m", {**device, "network.topology": "two-level"}, {}).values()
    assert islands.network.island_bandwidth == RTX4090
    custom = override(on_h100, {"compute.device": "custom", "compute.peak_flops": 1e12})
    assert custom.network.server_bandwidth == 8 * PCIE


def test_given_server_links_stay():
    scenario = make_scenario(network=Sites())
    assert (
        override(scenario, {"compute.device": "rtx4090", "network.server_bandwidth": H100}).network == scenario.network
    )
    own = override(scenario, {"network.server_bandwidth": 1e9})
    assert override(own, {"compute.device": "rtx4090"}).network == own.network


@pytest.mark.parametrize(
    ("text", "link", "is_wide"),
    [
        ("time,bandwidth\n0,5Mbit/s\n", None, False),
        ("time,factor\n0,0.5\n", None, False),
        ("time,bandwidth\n0,5Mbit/s\n", "*", True),
        ("time,factor,link\n0,0.5,*\n", None, True),
        ("time,factor,link\n0,0.5,*wan*\n", "*", False),
    ],
)
def test_trace_applies_to_the_slow_links(text, link, is_wide, tmp_path):
    (file := tmp_path / "trace.csv").write_text(text)
    network = Sites(site_size=2, upload="10Mbit/s", trace={"path": str(file), "link": link}).network(4)
    changed = {name for name, factor in zip(network.links, network.variation.factors(0), strict=True) if factor != 1}
    assert changed == {name for name in network.links if is_wide or "wan" in name}
    assert {network.links[index] for index in network.traced_links} == (changed if "bandwidth" in text else set())


def test_trace_needs_its_links_where_none_is_known_to_be_slow(tmp_path):
    (file := tmp_path / "trace.csv").write_text("time,factor\n0,0.5\n")
    trace = BandwidthTrace(path=str(file))
    assert build_trace_variation(trace, ["a", "b"], np.array([1e9, 1e9])).factors(0).tolist() == [0.5, 0.5]
    with pytest.raises(InputError, match=r"network\.trace\.link: .* such as 'b'"):
        build_trace_variation(trace, ["a", "b"], np.array([1e9, 1e6]))


def test_an_auxiliary_weight_decay_applies_to_the_parameters_that_it_trains(tmp_path):
    def train(name, optimizer, groups):
        workload = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 2, "context": 8, "validation_batches": 1}
        settings = {"steps": 2, "workload": workload, "optimizer": optimizer, "weight_decay_groups": groups}
        run = simdist.run(simdist.Scenario.from_dict(settings), out=tmp_path / name, progress=False)
        return run.summary["final_val_loss"]

    muon = {"name": "muon", "lr": 0.02, "weight_decay": 0.5}
    decayed = muon | {"auxiliary": {"weight_decay": 0.5}}
    assert train("auxiliary", decayed, {}) == train("groups", muon, {"*": 0.5}) != train("matrices", muon, {})
    model = torch.nn.Sequential(torch.nn.Embedding(4, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    groups = simdist.optim.OrthDion(model, lr=0.02, rank=2, auxiliary={"weight_decay": 0.5}).param_groups
    assert {group["role"]: group["weight_decay"] for group in groups} == {
        "matrix": 0.0,
        **dict.fromkeys(("embedding", "vector", "head"), 0.5),
    }
