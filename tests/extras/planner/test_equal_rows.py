"""A ranking gives every row the same conditions, or its first lines name the difference and what reverses it."""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from simdist._src.base.machine import parallel_calls
from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.candidates import Candidate
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.equal_rows import EqualPlanner
from simdist._src.extras.planner.families import ADAMW
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.planner.real_size import compare_plans
from simdist._src.extras.planner.reversals import find_tf32_reversal
from simdist._src.frontend.commands import plan_compare
from simdist._src.frontend.commands.plan_ranking_text import describe_answer, describe_reversals, list_details
from simdist._src.frontend.commands.plan_summary import format_options
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.figures import style
from simdist._src.runs.sites import SiteLayout
from simdist.optimizers import Muon
from tests.extras.planner.few_families import BY_LABEL, keep_families

SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 256}
CONNECTIONS = "network.parallel_connections"


@pytest.fixture
def select(monkeypatch):
    """Return a function that limits a ranking to AdamW and the mildest setting of each given family."""
    monkeypatch.setattr(parallel_calls, "_can_fork", lambda: False)
    keep_families(monkeypatch)

    def select(*labels):
        mildest = (replace(BY_LABEL[label], ladder=BY_LABEL[label].ladder[:1]) for label in labels)
        monkeypatch.setattr(ranking, "FAMILIES", (ADAMW, *mildest))

    return select


def build(link, sites=2, gpus=1, **settings):
    (scenario,) = build_plan_scenarios("gpt2-124m", SMALL | settings, {}, SiteLayout(sites, gpus, link)).values()
    return scenario


def index_rows(ranked):
    return {row.candidate.label: row for row in ranked.methods}


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("seed", range(6))
def test_sites_give_at_most_as_many_times_the_throughput_of_one(select, seed):
    draw = random.Random(seed)
    sites = draw.choice([2, 3, 4])
    select(draw.choice(["DiLoCo", "PowerSGD", "Muon"]))
    link = f"{draw.choice([100, 1000])}Gbit/s,{draw.choice([1, 50])}us"
    ranked = ranking.rank_methods(build(link, sites, draw.choice([1, 2]), **{"workload.batch": draw.choice([1, 4])}))
    assert {row.plan.global_batch for row in ranked.methods} == {ranked.baseline.global_batch}
    # Memory is ample, and no update is sharded across the sites.
    assert max(row.break_even_token_factor for row in ranked.methods) <= sites * 1.02


def test_an_outer_step_gets_the_connections_of_the_buckets_unless_they_are_given(select):
    select("DiLoCo")
    scenario = build("100Gbit/s,50ms", **{"network.window": "64KiB", "overlap.communicators": None})

    def measure_rates(ranked):
        rows = index_rows(ranked)
        return [rows[one].plan.bottleneck_bytes_per_step / rows[one].plan.step_seconds for one in ("AdamW", "DiLoCo")]

    equal = ranking.rank_methods(scenario)
    buckets, outer = measure_rates(equal)
    assert (outer, equal.differences) == (pytest.approx(buckets, rel=0.1), ())
    assert f"--set {CONNECTIONS}=1" in "\n".join(list_details(equal, None, None, None))
    row = index_rows(equal)["DiLoCo"]
    assert CONNECTIONS in row.settings
    assert plan(vary_scenario(scenario, row.settings)).step_seconds == pytest.approx(row.plan.step_seconds)
    kept = ranking.rank_methods(vary_scenario(scenario, {CONNECTIONS: 1}))
    buckets, outer = measure_rates(kept)
    assert buckets > 2 * outer
    assert [difference.condition.name for difference in kept.differences] == ["connections"]


@pytest.mark.slow
def test_connections_that_matter_only_on_other_links_are_in_the_curves_alone(select):
    select("DiLoCo")
    slow, fast = (
        index_rows(ranking.rank_methods(build(f"{rate},30ms")))["DiLoCo"] for rate in ("100Mbit/s", "10Gbit/s")
    )
    assert (CONNECTIONS in slow.settings, CONNECTIONS in fast.settings) == (False, True)
    assert slow.curve[1e10] == pytest.approx(fast.plan.utilisation, rel=0.01)


def test_a_policy_that_holds_back_one_method_is_named_in_every_output(select, monkeypatch, tmp_path, capsys):
    select("Orth-Dion")
    labels = []
    monkeypatch.setattr(style, "save_figure", lambda figure, path: labels.append(figure.axes[0].get_xlabel()) or [path])
    scenario = build("10Gbit/s,up=1Gbit/s,1us", **{"overlap.policy": "fsdp", "workload.batch": 256})
    result = plan_compare.compare_command({"model": scenario}, None, None, tmp_path, None, verbose=True)
    [difference] = result["unequal_conditions"]
    assert difference["values"]["overlap"].keys() == {"AdamW", "Orth-Dion"}
    text = capsys.readouterr().out
    page = (tmp_path / "ranking.html").read_text()
    assert difference["remedy"] in text.partition("\n\n")[0]
    assert "after the backward pass for Orth-Dion" in page.partition('id="sliders"')[0]
    assert "overlap" in labels[0]
    for row in result["methods"]:
        assert f" {row['break_even_token_factor']:.2f}x " in text
    # The upload is the slower direction.
    assert "upload rate" in labels[0]
    assert "at an upload rate of" in text
    data = json.loads(re.search(r'id="data">(.*?)</script>', page)[1])
    assert data["bandwidths"][4] == "10Gbit/s down, 1Gbit/s up"
    days = [1 / row["global_batch"] * row["step_seconds"] for row in result["methods"]]
    assert (result["runner_up"], result["lead"]) == ("Orth-Dion", pytest.approx(days[1] / days[0]))


def test_tf32_reverses_a_ranking_as_the_plans_with_it_do():
    model = {"workload.width": 2048, "workload.heads": 16, "workload.kv_heads": 16, "workload.hidden": 8192}
    base = build("200Gbit/s,1us", **model, **{"wire.grads": "bf16", "wire.params": "bf16"})
    methods = {"Muon": {"name": "muon", "lr": 0.02}, "low rank": {"name": "orth_dion", "lr": 0.02, "rank": 512}}
    plans = {label: plan(vary_scenario(base, {"optimizer": rule})) for label, rule in methods.items()}
    faster = {label: plan(vary_scenario(one.scenario, {"compute.tf32": True})) for label, one in plans.items()}
    before, after = (one["low rank"].step_seconds / one["Muon"].step_seconds for one in (plans, faster))
    # At these tokens, Muon leads by 1% without TF32.
    reversal = find_tf32_reversal(plans, {"Muon": 0.99 * before})
    assert (reversal.method, reversal.settings) == ("low rank", {"compute.tf32": True})
    assert reversal.speedup == pytest.approx(0.99 * before / after)
    assert find_tf32_reversal(plans, {"Muon": 0.99 * after}) is None
    # As in every verdict, a lead that would print as 1.00x is a tie.
    assert find_tf32_reversal(plans, {"Muon": 1.004 * after}) is None
    assert find_tf32_reversal(plans, {"Muon": 1.006 * after}).method == "low rank"
    assert find_tf32_reversal(plans, {"Muon": 0.99 * before}, winners=["Muon", "low rank"]) is None
    [line] = describe_reversals(
        SimpleNamespace(tied=[SimpleNamespace(candidate=Candidate("Muon", {}))], reversals=[reversal])
    )
    assert f"{format_options(reversal.settings)}, low rank has {reversal.speedup:.3g}x the throughput of Muon" in line
    assert find_tf32_reversal(faster, {"Muon": 0.99 * before}) is None


@pytest.mark.slow
def test_a_comparison_at_real_size_says_when_tf32_changes_its_winner():
    model = {"workload.width": 2048, "workload.heads": 16, "workload.kv_heads": 16, "workload.hidden": 8192}
    cluster = build("200Gbit/s,1us", sites=1, gpus=2, **model)
    low_rank = {"name": "orth_dion", "lr": 0.02, "rank": 512}
    methods = {"Muon": {"optimizer": {"name": "muon", "lr": 0.02}}, "low rank": {"optimizer": low_rank}}

    def compare(muon):
        return compare_plans(cluster, methods, {"Muon": TokenMultiplier(muon), "low rank": TokenMultiplier(1.0)})

    equal = compare(1.0)
    steps = {label: max(choice.step_seconds.items())[1] for label, choice in equal.choices.items()}
    [note] = [note for note in compare(0.99 * steps["low rank"] / steps["Muon"]).notes if "compute.tf32" in note]
    assert "low rank" in note
    assert not [note for note in compare(0.01).notes if "compute.tf32" in note]


class Variant(Muon):
    name: str = "variant"

    async def update(self, *arguments):
        return await super().update(*arguments)


@pytest.mark.slow
def test_a_subclass_ties_with_the_row_of_its_method(select):
    select("Muon")
    rows = index_rows(ranking.rank_methods(vary_scenario(build("1Gbit/s,1ms"), {"optimizer": Variant(lr=0.02)})))
    assert rows["As configured"].plan.step_seconds == pytest.approx(rows["Muon"].plan.step_seconds)
    assert rows["As configured"].plan.sent == rows["Muon"].plan.sent


@pytest.mark.slow
def test_the_users_method_is_ranked_on_its_steady_period_despite_given_steps(select):
    select()
    settings = {"compression.replicas": {"name": "powersgd", "rank": 1, "start": 1000}}
    row = index_rows(ranking.rank_methods(build("1Gbit/s,1us", steps=10, **settings)))["As configured"]
    assert row.plan.step_seconds == pytest.approx(plan(build("1Gbit/s,1us", **settings, **row.settings)).step_seconds)


@pytest.mark.slow
def test_a_start_up_that_costs_the_lead_is_named(select):
    select()
    compression = {"name": "powersgd", "rank": 1, "start": 1000}
    ranked = ranking.rank_methods(build("20Gbit/s,1us", **{"workload.batch": 64, "compression.replicas": compression}))
    winner = ranked.methods[0]
    assert (winner.candidate.label, winner.to_dict()["startup"]["steps"]) == ("As configured", 1000)
    short, long = (describe_answer(ranked, steps * winner.plan.global_batch, ()) for steps in (1e3, 1e9))
    assert short[-1].startswith("Its start-up reverses this: one site alone takes")
    assert len(long) == len(short) - 1


def test_a_row_without_the_baselines_tensor_parallelism_is_named():
    plans = {
        "split": plan(build("1Gbit/s,1us", gpus=2, **{"mesh.tensor": 2})),
        "whole": plan(build("1Gbit/s,1us", gpus=2)),
    }
    planner = EqualPlanner(None, None, None, ())
    assert planner.find_differences(plans, plans["split"])[-1].values == {"mesh.tensor": {"split": "2", "whole": "1"}}
    assert "layout" not in [one.condition.name for one in planner.find_differences(plans, plans["whole"])]
