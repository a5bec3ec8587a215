"""The search for the fastest layout, and the bytes of a ranking's rows on the slow link."""

import json
import pickle
import shlex
from contextlib import suppress
from functools import partial

import pytest
from typer.testing import CliRunner

from simdist._src.extras.planner import layout_search
from simdist._src.extras.planner.candidates import select_precision
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.families import FAMILIES
from simdist._src.extras.planner.layout_search import MIN_GAIN, LayoutSearch
from simdist._src.extras.planner.memory import SAFETY_MARGIN
from simdist._src.extras.planner.memory_fit import PassEstimator, has_room
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.planner.pass_layouts import bound_blocked_seconds, list_all_layouts
from simdist._src.frontend.commands.cli import app
from simdist._src.frontend.commands.plan_command import choose_layouts
from simdist._src.frontend.commands.plan_summary import describe_factor_padding
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.extras.planner.few_families import build_method

SMALL = {"workload.depth": 2, "workload.vocabulary": 4096}
CACHE = SimulatorCache()


def build_scenario(settings, sites=1, gpus=2):
    layout = SiteLayout(sites, gpus, "1Gbit/s" if sites > 1 else None)
    (scenario,) = build_plan_scenarios("llama3.2-1b", SMALL | settings, {}, layout).values()
    return scenario


def search(scenario, given=()):
    return LayoutSearch(scenario, given, CACHE).plan_fastest(scenario)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    "settings",
    [
        {"workload.context": 128},
        {"compute.memory": "3.2GB"},
        {"workload.context": 512, "network.server_bandwidth": "50Gbit/s"},
        {"workload.context": 2048, "compute.memory": "2.4GB"},
    ],
)
def test_no_layout_with_room_in_memory_is_clearly_faster(settings):
    scenario = build_scenario({"accumulate": 2, **settings})
    estimates = []
    for mesh in (scenario, override(scenario, {"mesh.shards": 1, "mesh.tensor": 2, "accumulate": 4})):
        for layout in list_all_layouts(mesh, ()):
            with suppress(InputError):
                estimates.append(plan(override(mesh, layout.describe(mesh)), CACHE))
    best, fit = search(scenario)
    assert fit.settings
    assert has_room(best.memory, SAFETY_MARGIN)
    assert {one.global_batch for one in estimates} == {best.global_batch}
    fastest = min(one.step_seconds for one in estimates if has_room(one.memory, SAFETY_MARGIN))
    assert best.step_seconds <= MIN_GAIN**2 * fastest


@pytest.mark.slow
@pytest.mark.parametrize("axis", ["tensor", "experts"])
def test_no_layout_is_faster_than_its_bound(axis):
    mesh = {"mesh.shards": 1} if axis == "tensor" else {"workload.experts": 8, "workload.active_experts": 1}
    scenario = build_scenario({**mesh, f"mesh.{axis}": 2, "accumulate": 2, "network.server_bandwidth": "50Gbit/s"})
    blocked = bound_blocked_seconds(scenario, plan(scenario, CACHE).ops, CACHE.get(scenario))
    for layout in list_all_layouts(scenario, ["mesh.sharding"]):
        estimate = plan(override(scenario, layout.describe(scenario)), CACHE)
        assert 0 < blocked <= estimate.step_seconds - estimate.busy["forward"] - estimate.busy["backward"]


def test_experts_stay_in_place_if_their_weights_outweigh_the_tokens():
    scenario = build_scenario({"workload.experts": 8, "workload.active_experts": 1, "workload.context": 256})
    assert search(scenario, ["mesh.tensor"])[1].settings["mesh.experts"] == 2


@pytest.mark.slow
def test_a_pipeline_tries_no_micro_batch_beyond_the_first_slower_one(monkeypatch):
    timed = []
    plan_layout = PassEstimator.plan

    def record(estimator, layout):
        timed.append(layout.batch)
        return plan_layout(estimator, layout)

    monkeypatch.setattr(PassEstimator, "plan", record)
    pipeline = {"mesh.shards": 1, "mesh.stages": 2, "schedule": {"name": "pipeline"}, "accumulate": 4}
    best, _ = search(build_scenario({**pipeline, "workload.context": 4096}))
    assert timed == [1, 2]
    assert best.scenario.workload.batch == 1


@pytest.mark.slow
def test_a_method_with_more_state_gets_the_layout_of_its_own_search():
    slow = {"workload.context": 512, "workload.depth": 4, "accumulate": 2, "network.server_bandwidth": "50Gbit/s"}
    adamw, _ = search(build_scenario(slow), ["mesh.tensor"])
    memory = int(SAFETY_MARGIN * adamw.memory.reserved()) + 1
    diloco = build_scenario({**slow, "compute.memory": memory, "schedule": {"name": "diloco", "every": 2}}, sites=2)
    shared, fit = LayoutSearch(diloco, ["mesh.tensor"], CACHE).plan_shared(diloco)
    assert shared.scenario.mesh.sharding != adamw.scenario.mesh.sharding
    assert fit.settings == search(diloco, ["mesh.tensor"])[1].settings


@pytest.mark.slow
def test_layouts_that_are_added_for_more_state_are_tried_in_order_of_speed(monkeypatch):
    shared = [(1.0, {"workload.batch": 100_000}), (3.0, {"activation_checkpointing": "full"})]
    added = [(2.0, {"activation_checkpointing": "selective"})]
    monkeypatch.setattr(layout_search, "_score_layouts", list)
    monkeypatch.setattr(LayoutSearch, "_rank_once", lambda *_: shared)
    monkeypatch.setattr(LayoutSearch, "_time_mesh", lambda *_: added)
    scenario = build_scenario({"workload.context": 128})
    _, fit = LayoutSearch(scenario, (), CACHE).plan_shared(scenario)
    assert fit.settings == {"activation_checkpointing": "selective"}


def test_a_search_that_was_started_ahead_gives_the_same_layout_and_is_not_repeated(monkeypatch):
    def finish_at_once(function):
        return partial(pickle.loads, pickle.dumps(function()))

    monkeypatch.setattr(layout_search, "ForkedCall", finish_at_once)
    scenario = build_scenario({"workload.context": 128, "accumulate": 2}, sites=2)
    searches = LayoutSearch(scenario, ["mesh.tensor"], CACHE)
    _, expected = searches.plan_shared(scenario)
    searches.start_shared(scenario)
    monkeypatch.delattr(LayoutSearch, "_rank_once")
    _, fit = searches.plan_shared(scenario)
    assert fit.settings == expected.settings != {}


@pytest.mark.slow
def test_the_search_keeps_what_the_user_has_set():
    slow = {"workload.context": 512, "network.server_bandwidth": "50Gbit/s", "activation_checkpointing": "full"}
    scenario = build_scenario(slow)
    assert search(scenario)[1].settings
    assert not search(scenario, ["mesh.sharding", "mesh.tensor"])[1].settings


@pytest.mark.slow
def test_the_printed_options_give_the_printed_plan():
    settings = SMALL | {"workload.context": 128, "accumulate": 4, "mesh.shards": 2}
    command = ["plan", "llama3.2-1b", *(f"--set={key}={value}" for key, value in settings.items())]
    first, second, kept, *_ = CliRunner().invoke(app, [*command, "--best-layout"]).stdout.splitlines()
    options = shlex.split(first.removeprefix("Best layout: "))
    chosen, typed, given = (
        json.loads(CliRunner().invoke(app, [*command, *words, "--json"]).stdout)["plans"]["llama3.2-1b"]
        for words in (["--best-layout"], options, [])
    )
    assert chosen["best_layout"]["workload.batch"] > 1
    assert chosen["step_seconds"] == typed["step_seconds"]
    assert second == f"  {given['step_seconds'] / chosen['step_seconds']:.2f}x the throughput of your layout."
    assert "Replicas and stages stay" in kept


@pytest.mark.parametrize(
    ("settings", "parts"),
    [
        ({"compute.memory": "1MB"}, ["none fits"]),
        ({"mesh.tensor": 1, "mesh.sharding": "optimizer"}, [f"{MIN_GAIN - 1:.0%} faster", "Kept", "mesh.tensor"]),
    ],
)
def test_the_output_says_why_a_layout_stays(settings, parts, capsys):
    scenario = build_scenario({"workload.context": 128, **settings})
    assert choose_layouts({"model": scenario}, settings) == {"model": {}}
    printed = capsys.readouterr().out
    assert [part for part in parts if part in printed] == parts


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@pytest.mark.parametrize("family", FAMILIES, ids=lambda one: one.label)
def test_slow_link_bytes_grow_neither_with_the_site_nor_with_accumulation(family):
    def estimate(gpus, layout):
        scenario = build_scenario({"workload.depth": 4, "workload.context": 64, **layout}, 2, gpus)
        return plan(vary_scenario(scenario, build_method(family, 2048)), CACHE)

    least = estimate(2, {}).bottleneck_bytes_per_step
    assert estimate(2, {"accumulate": 3, "accumulate_sync": "shards"}).bottleneck_bytes_per_step == least
    large = estimate(64, {})
    assert large.bottleneck_bytes_per_step <= 1.05 * least
    assert not describe_factor_padding(large)
    if ("optimizer", "replicas") in large.sent:
        padded = estimate(64, {"mesh.send_padding": True})
        assert (sum(padded.sent.values()) > sum(large.sent.values())) == bool(describe_factor_padding(padded))


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, {"wire.grads": "bf16"}), ({"wire.grads": "fp32"}, {}), ({"wire.grads": "int8"}, {})]
)
def test_rankings_send_bf16_unless_the_user_has_chosen(settings, expected):
    assert select_precision(build_scenario(settings), settings) == expected
