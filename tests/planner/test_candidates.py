"""The methods that a ranking compares, and the baselines that it derives from the scenario."""

from operator import attrgetter

import pytest

from simdist.planner.candidates import (
    CANDIDATES,
    list_bf16_baselines,
    list_candidates,
    select_precision,
)
from simdist.planner.model_scenarios import build_plan_scenarios, vary_scenario

INT4 = "int4(bucket=64)"
#: The setting that trades each method's bytes for convergence, its planned value, and other defining settings.
METHODS = {
    "AdamW": ("accumulate", 1, {"optimizer.name": "adamw"}),
    "Muon": ("accumulate", 1, {"optimizer.name": "muon"}),
    "Orth-Dion": ("optimizer.rank_fraction", 0.25, {"compression.replicas": None}),
    "Orth-Dion + PowerSGD": ("optimizer.rank_fraction", 0.25, {"compression.replicas.rank": 32}),
    "PowerSGD": ("compression.replicas.rank", 32, {"compression.replicas.matrices": "whole"}),
    "DeMo": ("compression.replicas.k", 32, {"optimizer.momentum": 0}),
    "DiLoCo": ("schedule.every", 100, {}),
    "Streaming DiLoCo": ("schedule.every", 100, {"schedule.fragments": 4, "schedule.delay": 5}),
    "MuLoCo": ("schedule.every", 30, {"optimizer.name": "muon"}),
    "SparseLoCo": ("schedule.every", 50, {}),
    "Orth-Dion, 4-bit": ("optimizer.rank_fraction", 0.25, {"optimizer.form": "momentum"}),
    "MuLoCo, tuned": ("schedule.every", 12, {"schedule.outer.nesterov": True, "schedule.outer.momentum": 0.6}),
    "Muon, 1-bit": ("accumulate", 1, {"optimizer.name": "muon"}),
}


def build_scenario(settings):
    small = {"workload.depth": 4, "workload.context": 1024, "workload.batch": 1, "mesh.replicas": 2, "mesh.shards": 2}
    (scenario,) = build_plan_scenarios("gpt2-124m", small | settings, {}).values()
    return scenario


def list_by_label(settings, global_batch=None):
    return {one.label: one for one in list_candidates(build_scenario(settings), global_batch)}


@pytest.mark.parametrize("candidate", CANDIDATES, ids=attrgetter("label"))
def test_a_method_has_its_documented_settings_and_usable_learning_rates(candidate):
    key, value, others = METHODS[candidate.label]
    scenario = vary_scenario(build_scenario({}), candidate.settings)
    assert (candidate.key, attrgetter(key)(scenario)) == (key, value)
    assert {name: attrgetter(name)(scenario) for name in others} == others
    assert candidate.exact == (candidate.label == "AdamW")
    for trained in (scenario, vary_scenario(scenario, candidate.study or {})):
        assert 0 < trained.optimizer.lr < 0.2
        assert 0 < (getattr(getattr(trained.optimizer, "auxiliary", None), "lr", None) or 0.1) < 0.2


def test_ranks_double_and_intervals_leave_room_for_the_transfers_in_flight():
    candidates = list_by_label({})
    assert candidates["PowerSGD"].ranks == candidates["DeMo"].ranks == (1, 2, 4, 8, 16, 32, 64, 128)
    assert [1 / rank for rank in candidates["Orth-Dion"].ranks] == [256, 128, 64, 32, 16, 8, 4, 2]
    assert [candidates[label].min_interval for label in ("DiLoCo", "Streaming DiLoCo")] == [1, 24]


def test_one_replica_has_only_the_optimizers():
    ranks = ["Orth-Dion (rank 1/8)", "Orth-Dion (rank 1/16)"]
    assert list(list_by_label({"mesh.replicas": 1}, 2048)) == ["AdamW", "Muon", "Orth-Dion", *ranks]


@pytest.mark.parametrize("label", ["Orth-Dion", "Orth-Dion, 4-bit"])
def test_orth_dion_has_rows_that_differ_only_in_rank(label):
    listed = list_by_label({})
    base = build_scenario({})
    lower = listed[f"{label} (rank 1/16)"]
    expected = vary_scenario(base, {**listed[label].settings, "optimizer.rank_fraction": 1 / 16})
    assert vary_scenario(base, lower.settings) == expected
    assert lower.study["optimizer.lr"] == 2 * listed[label].study["optimizer.lr"]


@pytest.mark.parametrize(("accumulate", "batch", "expected"), [(1, 2**20, 4), (3, 3 * 2**19, 8), (2, 2**22, None)])
def test_the_large_batch_has_four_million_tokens(accumulate, batch, expected):
    large = list_by_label({"accumulate": accumulate}, batch).get("AdamW, large batch")
    assert (large and large.settings["accumulate"]) == expected


def test_a_pipeline_replaces_the_replicas_at_the_same_global_batch():
    pipeline = list_by_label({"mesh.replicas": 3, "accumulate": 5})["AdamW, pipeline"]
    assert pipeline.settings == {"mesh.replicas": 1, "mesh.stages": 3, "accumulate": 15}
    assert pipeline.exact
    assert "AdamW, pipeline" not in list_by_label({"mesh.stages": 2})


@pytest.mark.parametrize(("tied", "method"), [(True, "error_feedback"), (False, "touched_rows")])
def test_only_an_untied_embedding_sends_touched_rows(tied, method):
    groups = list_by_label({"workload.tied": tied})["Orth-Dion, 4-bit"].settings["compression.replicas"]["groups"]
    assert groups == {"embedding": {"name": method, "codec": INT4}, "head": {"name": "error_feedback", "codec": INT4}}


@pytest.mark.parametrize(
    ("settings", "given", "kinds"),
    [
        ({}, [], ["grads"]),
        ({"wire.factors": "fp32"}, [], ["grads", "factors"]),
        ({"wire.factors": "fp32"}, ["wire.factors"], ["grads"]),
        ({}, ["precision.reduce_dtype"], []),
        ({"wire.grads": "int8", "wire.factors": "fp32"}, [], []),
    ],
)
def test_only_fp32_that_was_not_asked_for_becomes_bf16(settings, given, kinds):
    assert select_precision(build_scenario(settings), given) == {f"wire.{kind}": "bf16" for kind in kinds}


def test_both_baselines_have_an_inexact_bf16_variant():
    variants = list_bf16_baselines(list(list_by_label({}, 2**20).values()))
    assert [(one.label, one.settings["wire.grads"], one.exact) for one in variants] == [
        ("AdamW, bf16 gradients", "bf16", False),
        ("AdamW, bf16, large batch", "bf16", False),
    ]


def test_a_given_section_replaces_the_fixed_value_of_a_sweep(tmp_path):
    file = tmp_path / "sweep.yaml"
    base = "{workload: {name: teacher}, optimizer: {name: sgd, lr: 1}}"
    file.write_text(f"base: {base}\nfixed: {{optimizer.lr: 0.01}}\nover: {{seed: [0, 1]}}\n")
    [scenario] = build_plan_scenarios(str(file), {"optimizer": {"name": "sgd", "lr": 0.1}}, {}).values()
    assert scenario.optimizer.lr == 0.1
