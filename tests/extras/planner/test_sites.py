"""Plans for several sites: the mesh, the closed form, the bottleneck and its remedy."""

from __future__ import annotations

import pytest

import simdist
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.remedies import find_remedy
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.timing_builders import build_collectives
from simdist.errors import InputError

TWO_BLOCKS = {"workload.depth": 2}
ORTH_DION = {"optimizer": {"name": "orth_dion", "rank_fraction": 1 / 16}}


def build(layout, settings=None):
    (scenario,) = build_plan_scenarios("llama3.2-1b", settings or {}, {}, layout).values()
    return scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "settings", "mesh"),
    [
        (SiteLayout(2, 8, "1Gbit/s,30ms"), {}, (2, 1, 8)),
        (SiteLayout(link="30 ms, 1 Gbps"), {}, (2, 1, 8)),
        (SiteLayout(gpus_per_site=4), {}, (1, 1, 4)),
        (SiteLayout(3, 12), {"network.bandwidth": "1Gbit/s"}, (3, 1, 12)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.shards": 16}, (1, 1, 16)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.shards": 1}, (16, 1, 1)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.replicas": 4}, (4, 1, 4)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.tensor": 4}, (2, 1, 2)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.stages": 2}, (1, 2, 8)),
        (SiteLayout(2, 8, "1Gbit/s"), {"mesh.stages": 4}, (1, 4, 4)),
    ],
)
def test_the_mesh_uses_every_gpu(layout, settings, mesh):
    scenario = build(layout, settings)
    assert (scenario.mesh.replicas, scenario.mesh.stages, scenario.mesh.shards) == mesh
    assert scenario.network.site_size == (layout.gpus_per_site or 8)


@pytest.mark.parametrize(
    ("layout", "settings", "words"),
    [
        (SiteLayout(2), {}, "--link"),
        (SiteLayout(link="30ms"), {}, "--link: got '30ms'"),
        (SiteLayout(0), {}, "--sites: got 0"),
        (SiteLayout(link="1000,30ms"), {}, "--link: got '1000'"),
        (SiteLayout(link="1GB/s"), {}, "--link: got '1GB/s'"),
        (SiteLayout(link="1Gbit/s,2Gbit/s"), {}, "--link: got '1Gbit/s,2Gbit/s'"),
        (SiteLayout(link="1Gbit/s"), {"network.bandwidth": "5Gbit/s"}, "network.bandwidth: got '5Gbit/s'"),
        (SiteLayout(link="1Gbit/s"), {"mesh.shards": 3}, "mesh.shards=3"),
        (SiteLayout(link="1Gbit/s"), {"mesh.shards": 4, "mesh.replicas": 2}, "mesh.replicas=2 x mesh.shards=4"),
        (SiteLayout(link="1Gbit/s"), {"mesh.replicas": 32}, "mesh.replicas=32"),
    ],
)
def test_contradictions_are_rejected(layout, settings, words):
    with pytest.raises(InputError, match=words):
        build(layout, settings)


@pytest.mark.parametrize("axis", ["stages", "tensor"])
def test_the_splits_of_a_scenario_count_toward_the_gpus(axis):
    base = build(None, {f"mesh.{axis}": 2})
    (scenario,) = build_plan_scenarios(base, {}, {}, SiteLayout(2, 4, "1Gbit/s")).values()
    assert (scenario.workers, getattr(scenario.mesh, axis)) == (8, 2)


@pytest.mark.slow
def test_adamw_across_two_sites_takes_the_closed_form():
    plan = simdist.plan("llama3.2-1b", sites=2, gpus_per_site=8, link="1Gbit/s,30ms")
    # Each site sends every fp32 gradient once, starting within the backward pass, and waits for one latency.
    assert plan.bottleneck_bytes_per_step == 2 * 4 * plan.parameters
    assert plan.step_seconds == pytest.approx(32 * plan.parameters / 1e9 + plan.busy["forward"] + 0.03, rel=0.005)
    assert plan.count_days(20e9) == pytest.approx(20e9 / (16 * 8192) * plan.step_seconds / 86400)


@pytest.mark.cover(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "settings", "limit", "largest", "key"),
    [
        ("1Gbit/s,30ms", ORTH_DION, "bandwidth", ("embed.weight", "grad_reduce"), "compression.replicas.name"),
        ("1Gbit/s,1ms", {"mesh.shards": 16}, "bandwidth", ("embed.weight", "grad_reduce"), "mesh.shards"),
        ("1Gbit/s,30ms", {"schedule.name": "diloco"}, "bandwidth", ("embed.weight", "outer_sync"), "wire.outer"),
        (
            "300Gbit/s,30ms",
            {"network.collectives": "ring"},
            "window",
            ("embed.weight", "grad_reduce"),
            "network.window",
        ),
        ("300Gbit/s,0.5s", {"network.collectives": "ring", "network.window": "1TB"}, "latency", None, "accumulate"),
        ("300Gbit/s,1us", {"mesh.stages": 2, "compute.mfu": 0.02}, "waiting", None, "accumulate"),
        ("400Gbit/s,1us", {"accumulate": 16}, "compute", ("embed.weight", "grad_reduce"), None),
    ],
)
def test_bottleneck_and_remedy(link, settings, limit, largest, key):
    plan = simdist.plan("llama3.2-1b", TWO_BLOCKS | settings, link=link)
    bottleneck, remedy = plan.bottleneck, find_remedy(plan)
    assert (bottleneck.limit, bottleneck.link) == (limit, "bandwidth")
    assert bottleneck.size == pytest.approx(plan.bottleneck_bytes_per_step)
    assert largest in (None, bottleneck.traffic[0][:2])
    if key is None:
        assert remedy is None
        return
    assert key in remedy.settings
    changed = simdist.plan("llama3.2-1b", TWO_BLOCKS | settings | remedy.settings, link=link)
    assert changed.step_seconds == remedy.step_seconds
    assert changed.count_days(1e9) == pytest.approx(plan.count_days(1e9) / remedy.speedup)


@pytest.mark.slow
def test_a_tensor_parallel_group_counts_its_tokens_once():
    plan = simdist.plan("llama3.2-1b", TWO_BLOCKS | {"mesh.tensor": 4}, link="1Gbit/s")
    assert plan.global_batch == 4 * 8192


def test_a_federated_server_trains_on_no_tokens():
    settings = {"schedule": {"name": "fedavg", "every": 1}, "mesh.replicas": 3, "mesh.shards": 1}
    assert simdist.plan("llama3.2-1b", TWO_BLOCKS | settings).global_batch == 2 * 8192


@pytest.mark.slow
def test_sites_of_another_gpu_have_its_servers():
    scenario = build(SiteLayout(link="1Gbit/s"), {"compute.device": "a100"})
    assert (scenario.network.server_bandwidth, build_collectives(scenario).gpu) == (1920e9, "a100")


@pytest.mark.slow
def test_a_slow_link_within_a_server_is_named():
    plan = simdist.plan("gpt2-124m", TWO_BLOCKS | {"network.server_bandwidth": "1Gbit/s"}, link="400Gbit/s,1us")
    assert (plan.bottleneck.limit, plan.bottleneck.link) == ("bandwidth", "server_bandwidth")
    assert {part.axis for part in plan.bottleneck.traffic} == {"shards"}


@pytest.mark.slow
def test_a_window_near_the_link_rate_does_not_make_latency_the_bottleneck():
    plan = simdist.plan("gpt2-124m", TWO_BLOCKS, gpus_per_site=2, link="1Gbit/s,30ms")
    assert 32 * plan.parameters / 1e9 > 0.8 * plan.step_seconds
    assert plan.bottleneck.limit == "bandwidth"
