"""The rows that a ranking's winner must beat: one site alone, AdamW, Orth-Dion and the user's method."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

import simdist
from simdist._src.base.machine import parallel_calls
from simdist._src.extras.planner import ranking
from simdist._src.extras.planner.candidates import OWN_METHOD
from simdist._src.extras.planner.families import ADAMW, ORTH_DION, Knobs
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.real_size import compare_plans
from simdist._src.frontend.commands.plan_compare import compare_command
from simdist._src.reports.compare.multiplier import TokenMultiplier
from tests.extras.planner.few_families import keep_families

SMALL = {"workload.depth": 1, "workload.context": 64, "mesh.replicas": 2, "mesh.shards": 2}
SITES = {"network": {"topology": "sites", "site_size": 2}}


@pytest.fixture(autouse=True)
def only_adamw(monkeypatch):
    keep_families(monkeypatch)
    monkeypatch.setattr(ranking, "CURVE_FACTORS", (0.1, 1.0))
    monkeypatch.setattr(parallel_calls, "_can_fork", lambda: False)


def build_scenario(settings):
    (scenario,) = build_plan_scenarios("gpt2-124m", SMALL | SITES | settings, {}).values()
    return scenario


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("tied", [True, False])
def test_verbose_output_states_the_touched_rows_that_it_assumes(tied, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(ranking, "FAMILIES", (ADAMW, replace(ORTH_DION, ladder=(Knobs(rank=1 / 4, bits=4),))))
    compare_command({"model": build_scenario({"workload.tied": tied})}, None, None, tmp_path, None, verbose=True)
    stated = [line for line in capsys.readouterr().out.splitlines() if "of the rows of embed.weight" in line]
    assert [line.partition(":")[0] for line in stated] == ([] if tied else ["Orth-Dion"])


@pytest.mark.parametrize(("own", "count"), [("As configured", 4), ("PowerSGD", 4), ("AdamW", 5)])
def test_the_eight_shown_rows_are_the_fastest_and_those_that_every_reader_looks_for(own, count):
    fastest = ["DiLoCo", "MuLoCo", "SparseLoCo", "DeMo", "Muon", "Encoded Muon"]
    kept = list(dict.fromkeys(["AdamW, one site", "Orth-Dion", own, "AdamW"]))
    plan = SimpleNamespace(memory=SimpleNamespace(fits=lambda: True))
    rows = [SimpleNamespace(candidate=SimpleNamespace(label=label), plan=plan) for label in (*fastest, *kept)]
    shown = ranking.Ranking(None, rows, None, None, {}, None, own_label=own).shown
    assert [row.candidate.label for row in shown] == [*fastest[:count], *kept]


@pytest.mark.parametrize(("settings", "label"), [({"optimizer.lr": 0.1}, "AdamW"), ({"optimizer": "sgd"}, OWN_METHOD)])
def test_the_users_method_gets_a_row_unless_one_has_it(settings, label):
    ranked = ranking.rank_methods(build_scenario(settings))
    assert ranked.own_label == label
    assert {row.candidate.label for row in ranked.methods} == {"AdamW", "AdamW, one site", label}


@pytest.mark.parametrize("shards", [1, 2])
def test_muon_sends_the_bytes_of_adamw_between_sites(monkeypatch, shards):
    keep_families(monkeypatch, "Muon")
    network = {"topology": "sites", "site_size": shards, "bandwidth": "1Gbit/s", "latency": "0s"}
    scenario = build_scenario({"mesh.shards": shards, "network": network, "workload.depth": 2})
    rows = {row.candidate.label: row for row in ranking.rank_methods(scenario, given=["mesh.shards"]).methods}
    assert rows["Muon"].plan.bottleneck_bytes_per_step == rows["AdamW"].plan.bottleneck_bytes_per_step


@pytest.mark.slow
@pytest.mark.cover(1, ids=["settings[13678]-"])
@pytest.mark.parametrize(
    ("settings", "workers"),
    [
        ({}, [0, 1]),
        ({"mesh.workers": 4}, [0, 1]),
        ({"mesh.replicas": 4, "mesh.shards": 1}, [0, 1]),
        ({"mesh.replicas": 1, "mesh.shards": 4}, [0, 1]),
        ({"mesh.replicas": 1, "mesh.stages": 2, "workload.depth": 2, "accumulate": 2}, [0, 1]),
        ({"mesh.shards": 1, "mesh.tensor": 2}, [0, 1]),
        ({"compute.speeds": {0: 0.5, 3: 0.9}}, [2, 3]),
        ({"network": {"topology": "two-level", "island_size": 2, "placement": "spread"}}, [0, 2]),
        ({"network": {"topology": "wan", "regions": {"a": 1, "b": 2, "c": 1}}, "compute.mfu": 1e-5}, [1, 2]),
        ({"network": {"topology": "star", "workers_per_host": 2}}, [0, 1]),
        ({"network": {"topology": "ring"}}, [0]),
    ],
)
def test_the_strongest_site_trains_the_same_batch_without_slow_links(settings, workers):
    cluster = build_scenario(settings)
    ranked = ranking.rank_methods(cluster)
    assert not ranked.left_out
    alone, hosts = ranked.one_site.plan, cluster.network.network(4).hosts
    site = alone.scenario
    assert list(site.network.network(site.workers).hosts) == [hosts[one] for one in workers]
    assert list(map(site.compute.speeds.get, range(site.workers))) == list(map(cluster.compute.speeds.get, workers))
    assert alone.global_batch == ranked.baseline.global_batch
    assert not alone.bottleneck_bytes_per_step
    assert ranked.one_site.break_even_token_factor == 1


@pytest.mark.slow
@pytest.mark.parametrize("network", [{"topology": "sites", "site_size": 4}, {"topology": "tree", "arity": 2}])
def test_a_cluster_without_separate_sites_has_no_break_even(network):
    ranked = ranking.rank_methods(build_scenario({"network": network}))
    assert [method.break_even_token_factor for method in ranked.methods] == [None]


@pytest.mark.slow
@pytest.mark.parametrize(("given", "codec"), [([], "bf16"), (["wire.grads"], "fp32")])
def test_all_rows_send_one_precision(given, codec):
    ranked = ranking.rank_methods(build_scenario({}), given=given)
    assert {method.plan.scenario.codecs["grads"] for method in ranked.methods} == {codec}


@pytest.mark.slow
def test_one_site_reduces_each_micro_batch_if_full_gradients_do_not_fit():
    plain = simdist.plan(build_scenario({"mesh.replicas": 1, "workload.depth": 4}))
    settings = {"compute.memory": int(plain.memory.reserved()) + 1, "workload.depth": 4}
    alone = ranking.rank_methods(build_scenario(settings), given=["mesh.tensor", "wire"]).one_site
    assert alone.fit.settings == {"accumulate_sync": "shards"}
    assert alone.plan.count_days(1e9) < plain.count_days(1e9)


def test_a_site_that_is_too_small_is_reported_and_does_not_win(tmp_path, capsys):
    sharded = {"mesh.replicas": 1, "mesh.shards": 4}
    memory = int(simdist.plan(build_scenario(sharded)).memory.reserved()) + 1
    scenario = build_scenario(sharded | {"compute.memory": memory})
    rows = compare_command({"model": scenario}, None, None, tmp_path, None, given=["mesh.tensor", "wire"])["methods"]
    assert [(row["workers"], row["break_even_token_factor"]) for row in rows] == [(4, None), (2, None)]
    assert "does not fit one site" in capsys.readouterr().out


def test_each_method_has_the_one_site_plan_of_a_report_at_real_size():
    settings = {"optimizer": "muon", "compression.replicas": {"name": "powersgd", "rank": 1}}
    ranked = ranking.rank_methods(build_scenario(settings))
    rows = {row.candidate.label: row for row in ranked.methods}
    own = rows["As configured"]
    methods = {"Own": {key: getattr(own.plan.scenario, key) for key in ("optimizer", "compression")}}
    choice = compare_plans(ranked.scenario, methods, {"Own": TokenMultiplier(1.0)}).choices["Own, one site alone"]
    assert own.alone.plan.scenario.compression.replicas is None
    assert own.to_dict()["one_site"]["step_seconds"] == min(choice.step_seconds.values())
    assert rows["AdamW"].alone.plan.step_seconds == ranked.one_site.plan.step_seconds
    assert ranked.faster_alone is None


def test_a_method_that_alone_fits_one_site_is_named_first(tmp_path, capsys):
    sharded = {"mesh.replicas": 1, "mesh.shards": 4}
    memory = int(simdist.plan(build_scenario(sharded)).memory.reserved()) + 1
    scenario = build_scenario(sharded | {"compute.memory": memory, "optimizer": "sgd"})
    result = compare_command({"model": scenario}, None, None, tmp_path, None, given=["mesh.tensor", "wire"])
    assert result["faster_on_one_site"] == "As configured"
    assert "As configured on one site" in capsys.readouterr().out.splitlines()[0]


@pytest.mark.slow
def test_a_compressed_method_does_not_quote_the_uncompressed_loss():
    settings = {"optimizer": "muon", "compression.replicas": {"name": "powersgd", "rank": 1}}
    assert [method.published for method in ranking.rank_methods(build_scenario(settings)).methods] == [None] * 3


def test_the_column_of_one_site_is_explained(tmp_path, capsys):
    compare_command({"model": build_scenario({})}, None, None, tmp_path / "out", None, verbose=True)
    assert "\non one site: " in capsys.readouterr().out
