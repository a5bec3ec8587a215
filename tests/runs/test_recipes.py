"""Factor codecs and groups in whole runs: engines, resuming, retiming, plans, and plans on another model."""

import json
from math import ceil

import pytest

import simdist
from simdist import Sweep
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.models.presets import presets
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.runs.recipes import make_scenario
from tests.runs.resumed_runs import call, cut, same_run, summary

__all__ = ["call"]  # a fixture

FIXED = {
    "optimizer.form": "momentum",
    "optimizer.factor_codec": "int4(bucket=16)",
    "compression.replicas.groups": {"head": "powersgd(rank=2, matrices=whole)", "*": "error_feedback(codec=int8)"},
    "dtype": "float64",
    "checkpoint.every": 2,
}
SPARSE = {**FIXED, "compression.replicas.groups.embedding": "touched_rows(codec=int8)"}
CASES = {
    "ddp": {**SPARSE, "mesh.replicas": 3},
    "hsdp": {**SPARSE, "mesh.shards": 2},
    "lockstep": {**FIXED, "mesh": {"replicas": 3, "shards": 3}},
    "experts": {
        **FIXED,
        "mesh.shards": 2,
        "workload.experts": 3,
        "workload.active_experts": 2,
        "optimizer.factor_codec": "qsdp",
    },
    "stages": {**SPARSE, "mesh.stages": 2, "workload.depth": 2, "accumulate": 2},
    "diloco": {**SPARSE, "schedule": {"name": "diloco", "every": 1}},
    "variable": {**FIXED, "optimizer.factor_codec": "threshold(relative=0.5)"},
}


def train(settings, folder):
    return simdist.run(make_scenario(settings), folder, progress=False)


@pytest.mark.slow
@pytest.mark.cover(ids=["hsdp"])
@pytest.mark.parametrize("case", CASES)
def test_resuming_stacking_and_retiming_agree_with_the_run(case, call, tmp_path):
    whole = train(CASES[case], tmp_path / "whole")
    assert call("resume", cut(tmp_path / "whole", "cut", 2))[0] == 0
    same_run(tmp_path / "whole", tmp_path / "cut")
    network = {"network.bandwidth": "1Mbit/s"}
    stacked = train({**CASES[case], **network, "engine.name": "stacked"}, tmp_path / "stacked").summary
    assert stacked["sent_bytes_total"] == whole.summary["sent_bytes_total"]
    assert stacked["final_val_loss"] == pytest.approx(whole.summary["final_val_loss"], rel=1e-7)
    if case != "variable":  # which leaves lockstep when it is stacked
        assert stacked["ledger_sha256"] == whole.summary["ledger_sha256"]
        retimed = call("retime", tmp_path / "whole", "--set", "network.bandwidth=1Mbit/s", "--json")[1]
        assert repr(stacked["simulated_seconds"]) in retimed


@pytest.mark.slow
@pytest.mark.cover(ids=["ddp"])
@pytest.mark.usefixtures("warm_actors")
@pytest.mark.parametrize("case", ["ddp", "hsdp"])
def test_ray_is_bitwise_inline(case, tmp_path):
    inline = train(CASES[case], tmp_path / "inline").summary
    ray = train({**CASES[case], "engine.name": "ray", "engine.actors": 2}, tmp_path / "ray").summary
    assert all(ray[key] == inline[key] for key in ("params_sha256", "ledger_sha256"))


@pytest.mark.slow
def test_plan_has_the_ledger_of_the_run_which_resumes_on_another_mesh(call, tmp_path):
    settings = {**FIXED, "mesh.shards": 2}
    run = train(settings, tmp_path / "whole")
    assert simdist.plan(make_scenario(settings), {"steps": 3}).ledger.sha256() == run.summary["ledger_sha256"]
    status, _, errors = call("resume", cut(tmp_path / "whole", "cut", 2), "--set", "mesh={replicas: 4}")
    assert status == 0, errors
    assert summary(tmp_path / "cut")["final_val_loss"] == pytest.approx(run.summary["final_val_loss"], rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "shards"), [(2, 1), (3, 1), (2, 3), (4, 2)])
def test_factor_bytes_follow_the_closed_form(replicas, shards):
    def count_sent(codec):
        settings = {"mesh": {"replicas": replicas, "shards": shards}, "optimizer.factor_codec": codec}
        return simdist.plan(make_scenario(settings)).times[0].sent

    def size(length):
        return ceil(length / 2) + 4 * ceil(length / 16)

    saved = 0
    for matrices, m, n in ((4, 16, 16), (2, 20, 16), (1, 16, 20)):
        # Shards divide the matrices of P if they can, and otherwise the elements of each.
        left = (matrices, ceil(n * 2 / shards)) if matrices % shards else (matrices // shards, n * 2)
        for messages, length in (left, (matrices, ceil(m / shards) * 2)):
            encoded = size(length) if replicas == 2 else 2 * (replicas - 1) * size(ceil(length / replicas))
            saved += shards * messages * (2 * (replicas - 1) * 4 * length - replicas * encoded)
        if shards == 1:  # replicas divide the elements of a plain P evenly
            saved += 2 * (replicas - 1) * 4 * (-matrices * n * 2 % replicas)
    assert count_sent(None) - count_sent("int4(bucket=16)") == saved


def test_tensor_parallel_plan_encodes_the_factors():
    plain, exact, half = (
        simdist.plan(make_scenario({"mesh.tensor": 2, "workload.depth": 2, "optimizer.factor_codec": codec}))
        .times[0]
        .sent
        for codec in (None, "fp32", "bf16")
    )
    assert plain == exact > half


@pytest.mark.slow
@pytest.mark.parametrize("layout", [None, SiteLayout(2, 4, "1Gbit/s,30ms")], ids=["own mesh", "sites"])
def test_methods_move_to_another_model_unchanged(layout, capsys):
    base = make_scenario({**SPARSE, "dtype": "float32"})
    methods = {"wide": {"workload.width": 32}, "gossip": {"schedule": "gossip", "compression": {}}}
    points = build_plan_points(Sweep(base=base, methods=methods), {"workload": "gpt2-124m"}, {}, layout)
    for point in points.values():
        assert (point.workload, point.optimizer) == (presets.get("gpt2-124m").model, base.optimizer)
        assert (point.compute.device, point.computes_in, point.workers) == ("h100", "bfloat16", 8 if layout else 2)
        assert point.codecs["grads"] == "fp32"
    assert points["wide"].compression == base.compression
    assert points["gossip"].codecs["params"] == "fp32"
    assert "workload.width" in capsys.readouterr().err


@pytest.mark.slow
def test_plan_on_another_model_equals_the_retyped_method(call, tmp_path):
    (tmp_path / "toy.yaml").write_text(make_scenario({"wire.factors": "bf16"}).to_yaml())
    options = "--sites", 2, "--link", "1Gbit/s,30ms", "--set", "workload.depth=1", "--json"
    optimizer = "optimizer={name: orth_dion, rank: 2}"
    moved = json.loads(call("plan", "toy.yaml", "--set", "workload=gpt2-124m", *options)[1])["plans"]["gpt2-124m"]
    retyped = json.loads(call("plan", "gpt2-124m", "--set", optimizer, *options)[1])["plans"]["gpt2-124m"]
    assert moved == retyped


@pytest.mark.slow
def test_unknown_model_is_named():
    with pytest.raises(InputError, match=r"'llama3-8'.*Did you mean 'llama3-8b'"):
        simdist.plan(make_scenario({}), {"workload": "llama3-8"})
