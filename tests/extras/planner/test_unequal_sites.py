"""Plans for sites with their own GPUs and links: the batch split, its shortcuts, and the sites worth including."""

from __future__ import annotations

import json

import numpy as np
import pytest
from typer.testing import CliRunner

import simdist
from simdist._src.clock.timing.graph import closed_form
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.site_selection import plan_best_site
from simdist._src.frontend.commands import plan_compare, plan_ranking_files
from simdist._src.frontend.commands.cli import app
from simdist._src.frontend.commands.plan_summary import describe_bottleneck, describe_time
from simdist._src.runs.batch_split import reset_shares
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.timing_builders import build_collectives, build_compute, build_timeline
from simdist.errors import InputError
from tests.extras.planner.few_families import keep_families

SMALL = {"workload.depth": 2, "workload.vocabulary": 4096}
DILOCO = {"schedule": {"name": "diloco", "every": 4}}
STREAMING = {"schedule": {"name": "streaming_diloco", "every": 6, "fragments": 2, "delay": 1}}
CACHE = SimulatorCache()


def build(cluster, settings=(), link="100Gbit/s,0.1ms", sites=None):
    layout, fixed = SiteLayout(sites, None, link, parse_cluster(cluster)), SMALL | dict(settings)
    (scenario,) = layout.split_batches(build_plan_scenarios("llama3.2-1b", fixed, {}, layout), fixed).values()
    return scenario


def build_first_period(cluster, settings):
    """Return a scenario whose plan starts on an idle network, as a new clock does."""
    scenario = build(cluster, settings)
    return override(scenario, {"steps": scenario.steps})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "settings", "mesh", "examples"),
    [
        (["8xh100", "4xa100"], {}, (3, 4), [3, 1]),
        (["4 x A100", "6xH100"], {"accumulate": 16}, (5, 2), [5, 16]),
        (["8xh100", "4xa100"], {"workload.batch": 8}, (3, 4), [8, 2]),
        (["8xh100", "4xa100"], {"accumulate": 1}, (3, 4), [1, 1]),
        (["8xh100", "4xa100"], {"mesh.shards": 12}, (1, 12), [1, 1]),
        (["h100", "h100,mfu=0.2"], {}, (2, 1), [2, 1]),
    ],
)
def test_the_batch_is_split_by_speed_in_whole_examples(cluster, settings, mesh, examples):
    scenario = build(cluster, {"compute.mfu": 0.4, **settings})
    assert (scenario.mesh.replicas, scenario.mesh.shards) == mesh
    most = scenario.accumulate * scenario.workload.batch
    assert [most * group.batch_share for group in scenario.compute.groups] == pytest.approx(examples)


@pytest.mark.slow
def test_listed_equal_sites_are_plain_equal_sites():
    plain = build(None, {"compute.device": "a100"}).to_dict()
    assert build(["8xa100", "8xa100"]).to_dict() == build(["8xa100"], sites=2).to_dict() == plain


def test_routes_use_the_upload_download_and_latency_of_their_ends():
    cluster = ["2xh100,up=20Mbit/s,10ms", {"gpus": "h100", "download": "50Mbit/s"}]
    network = build(cluster, link="1Gbit/s,30ms").network.network(3)
    routes = network.route(0, 2), network.route(2, 0)
    assert [network.capacities[list(route.links)][1:3].tolist() for route in routes] == [[20e6, 50e6], [50e6, 1e9]]
    assert routes[0].latency == pytest.approx(0.02, abs=1e-5)


@pytest.mark.parametrize(
    ("cluster", "settings", "words"),
    [
        (["8xh10", "h100"], {}, "device.*'h10'"),
        (["0xh100", "h100"], {}, "--site '0xh100'"),
        (["8", "h100"], {}, "gpus '8'"),
        ([{"gpus": "h100", "upload": 20}], {}, "'20' without a unit"),
        (["h100,uplod=1Gbit/s"], {}, "'uplod'"),
        (["h100,1Gbit/s", "a100"], {}, "--link.*site 2"),
        (["h100,1Gbit/s"], {}, "--sites N"),
        (["h100"], {"compute.device": "a100"}, "compute.device: got 'a100'"),
        ("missing.yaml", {}, "missing.yaml"),
    ],
)
def test_invalid_sites_are_rejected(cluster, settings, words):
    with pytest.raises(InputError, match=words):
        build(cluster, settings, link=None)


def test_another_device_does_not_silently_replace_the_groups():
    with pytest.raises(InputError, match=r"compute\.device: got 'a100'"):
        override(build(["h100", "a100"]), {"compute.device": "a100"})


def test_training_rejects_worker_groups():
    with pytest.raises(InputError, match=r"compute\.groups"):
        simdist.run(build(["h100", "a100"]), progress=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow", "settings", "own"),
    [
        ("2xa100", {"workload.batch": 3}, {"workload.batch": 1}),
        ("2xa100", {}, {"accumulate": 1}),
        ("2xa100", STREAMING | {"activation_checkpointing": "full", "wire.params": "int8"}, {"accumulate": 1}),
        ("2xrtx4090", DILOCO, {"accumulate": 1}),
    ],
)
def test_batch_shares_match_sites_that_run_their_own_programs(slow, settings, own):
    # Among unequal programs, the first to send would choose the buckets.
    planned = plan(scenario := build_first_period(["4xh100", slow], settings | {"overlap.buckets": 2}), CACHE)
    unscaled = override(scenario, reset_shares(scenario))
    smaller = plan(override(unscaled, own), CACHE)
    assert 6 * planned.global_batch == 4 * plan(unscaled, CACHE).global_batch + 2 * smaller.global_batch
    programs = [enumerate(one.ops, 1) for one in [planned] * 4 + [smaller] * 2]
    clock, ready = build_timeline(unscaled), range(6)
    while ready:
        for worker in ready:
            if step := next(programs[worker], None):
                clock.submit_step(worker, step[1], step[0])
        ready = [wakeup.worker for wakeup in clock.advance()]
    assert planned.step_seconds * planned.steps == pytest.approx(clock.now, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{}, DILOCO, STREAMING, DILOCO | {"compute.speeds": {0: 0.7}}, DILOCO | {"network.placement": "spread"}],
)
def test_timing_shortcuts_equal_the_simulation_of_every_message(settings, monkeypatch):
    planned = plan(scenario := build_first_period(["4xh100", "2xa100"], settings | {"accumulate": 2}), CACHE)

    def simulate(exact):
        models = build_collectives(scenario), build_compute(scenario), scenario.overlap
        simulator = StepSimulator(scenario.network.network(6), scenario.mesh.shape.sizes, *models, exact=exact)
        return [
            (step.simulated_seconds, step.compute_seconds)
            for step in map(LockstepClock(simulator).advance, planned.ops)
        ]

    times = [(step.simulated_seconds, step.compute_seconds) for step in planned.times]
    np.testing.assert_allclose(times, simulate(exact=True), rtol=1e-10)
    monkeypatch.setattr(closed_form, "color_workers", lambda seconds, lag: np.arange(len(lag), dtype=np.uint64))
    assert times == simulate(exact=False)


@pytest.mark.slow
def test_drifting_replicas_simulate_each_kind_of_step_once(monkeypatch):
    scenario = build(["2xh100"], {"schedule.name": "diloco", "compute.speeds": {2: 0.3, 3: 0.3}}, sites=2)
    calls, simulate = [], StepSimulator._compute_timing
    monkeypatch.setattr(StepSimulator, "_compute_timing", lambda *args: calls.append(1) or simulate(*args))
    planned = plan(scenario, CACHE)
    assert len(calls) <= 3 < planned.steps
    assert sum(planned.phases.values()) == pytest.approx(planned.step_seconds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("links", "words"),
    [
        (["500Mbit/s,up=20Mbit/s"] * 3, "network.upload=20Mbit/s"),
        (["20Mbit/s,up=500Mbit/s"] * 3, "network.bandwidth=20Mbit/s"),
        (["21Mbit/s,up=20Mbit/s"] * 3, "network.upload=20Mbit/s"),
        (["up=90Mbit/s", "up=20Mbit/s", "50Mbit/s"], "site 2 (20Mbit/s in network.uploads)"),
        (["up=90Mbit/s", "up=20Mbit/s", "5Mbit/s,up=1Gbit/s"], "site 3 (5Mbit/s in network.bandwidths)"),
    ],
)
def test_the_bottleneck_names_the_direction_and_site(links, words):
    assert words in describe_bottleneck(plan(build([f"h100,{link}" for link in links]), CACHE))[0]


@pytest.mark.parametrize(
    ("cluster", "site", "device"), [(["4xa100", "2xh100"], 1, "h100"), (["4xa100", "2xh100,memory=1GB"], 0, "a100")]
)
def test_the_best_site_is_the_fastest_that_fits(cluster, site, device):
    common = {"compute.mfu": 0.2, "compute.memory": "30GB"}
    alone = plan_best_site(build(cluster, common), CACHE)
    assert alone.fit.available == 30e9
    own = plan(build([cluster[site]], common | {"accumulate": alone.settings["accumulate"]}, link=None), CACHE)
    assert (alone.site, alone.plan.scenario.compute.device) == (site, device)
    assert alone.fit.plan.count_days(1e9) == pytest.approx(own.count_days(1e9), rel=0.01)


@pytest.mark.parametrize(("upload", "named"), [("20Mbit/s", True), ("399Gbit/s", False)])
def test_sites_that_slow_the_others_down_are_named(upload, named, tmp_path):
    weak = [{"name": name, "gpus": "h100", "upload": upload} for name in ("attic", "garage")]
    (path := tmp_path / "cluster.yaml").write_text(json.dumps({"sites": ["h100", "h100", *weak]}))
    options = [f"--set={key}={json.dumps(value)}" for key, value in (SMALL | DILOCO).items()]
    command = ["plan", "llama3.2-1b", f"--cluster={path}", "--link=400Gbit/s,0.1ms", *options]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    assert ("Not worth including: attic (1xh100) and garage (1xh100)." in result.stdout) == named
    assert ("Not worth" in result.stdout) == named
    assert len(result.stdout.splitlines()) <= 15


def test_a_ranking_leads_with_the_sites_that_beat_both_all_and_one(monkeypatch, tmp_path, capsys):
    keep_families(monkeypatch)
    monkeypatch.setattr(ranking, "CURVE_FACTORS", (1.0,))
    monkeypatch.setattr(plan_ranking_files, "_save_figure", lambda *_: tmp_path)
    points = {"model": build(["a100", "a100,up=20Mbit/s", "a100"])}
    subset = plan_compare.compare_command(points, 1e9, None, tmp_path / "out", None)["unhelpful_sites"]
    assert subset["sites"] == (1,)
    without = plan(build(["a100", "a100"], {"wire.grads": "bf16", **subset["settings"]}))
    assert subset["step_seconds"] == pytest.approx(without.step_seconds)
    assert subset["days"] == pytest.approx(without.count_days(1e9))
    lead, time, options, *_ = capsys.readouterr().out.splitlines()
    assert lead.startswith("Fastest: AdamW without site 2 (1xa100)")
    assert describe_time(without, 1e9) in time
    assert "--set mesh.replicas=2" in options
