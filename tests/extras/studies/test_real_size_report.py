"""A study's report at real size equals a hand calculation, and its methods get the plans of a ranking's rows."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

import simdist
from simdist._src.base.files.import_trust import UntrustedCodeError
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.real_size import compare_plans, list_fixed_settings
from simdist._src.extras.studies.real_size import carry_settings, complete_link
from simdist._src.frontend.commands.init_command import render_method
from simdist._src.reports.compare.extrapolation import FITTED
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.figures.real_size import plot_real_size
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.extras.planner.few_families import keep_families
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

MODEL = "gpt2-124m"
SMALL = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 256}
CLUSTER = {"sites": 2, "gpus_per_site": 1, "link": "1Gbit/s,30ms"}
OPTIONS = ["--sites=2", "--gpus-per-site=1", *(f"--set={key}={value}" for key, value in SMALL.items())]
TOKENS = 1e9


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """A study with budgets of AdamW, Muon, a compressed method at twice the batch, and the template's optimizer."""
    folder = tmp_path_factory.mktemp("real_size")
    (folder / "method.py").write_text(render_method("optimizer"))
    base = {
        "steps": 8,
        "workload": {"name": "teacher", "rows": 6, "columns": 5},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "adamw", "lr": 0.03},
    }
    methods = {
        "AdamW": {},
        "Muon": {"optimizer": {"name": "muon", "lr": 0.1, "auxiliary": {"lr": 0.001}}},
        "Sparse": {"wire.grads": "topk(k=25)", "accumulate": 2},
        "Mine": {"optimizer": {"name": f"{folder / 'method.py'}:MyOptimizer", "lr": 0.025}},
    }
    settings = simdist.StudySettings(base=base, methods=methods, seeds=(0,), budgets=(0.5, 1, 2))
    return simdist.study(settings, out=folder / "study")


@pytest.fixture(scope="module")
def folder(study):
    return study.folders[0].parents[1]


@pytest.fixture(scope="module")
def comparison(study):
    return study.at_size(MODEL, SMALL, **CLUSTER, tokens=TOKENS)


@pytest.fixture
def few_rows(monkeypatch):
    keep_families(monkeypatch, "Muon", pipeline=True)


def select(study, label):
    return [run for run in study if run.settings["label"] == label]


def count_tokens(study, label, goal):
    """Interpolate the tokens at which a method's finished budgets have the loss ``goal``."""
    summaries = sorted((run.summary for run in select(study, label)), key=lambda one: one["final_val_loss"])
    tokens = [one["steps"] * one["global_batch"] for one in summaries]
    return np.interp(goal, [one["final_val_loss"] for one in summaries], tokens, left=np.nan, right=np.nan)


@pytest.mark.slow
@pytest.mark.parametrize("label", ["Muon", "Sparse", "Mine", "Mine, one site alone"])
def test_times_equal_the_planned_steps_times_the_measured_tokens(study, comparison, label):
    method = label.partition(",")[0]
    [baseline] = [run.summary for run in select(study, "AdamW") if run.summary["steps"] == 8]
    multiplier = count_tokens(study, method, baseline["final_val_loss"]) / (8 * baseline["global_batch"])
    multiplier **= FITTED.find_power(baseline["parameters"], comparison.parameters)
    scenario = select(study, method)[0].scenario
    settings = {**SMALL, "optimizer": scenario.optimizer, "accumulate": scenario.accumulate, "wire.factors": "bf16"}
    settings |= {"wire.grads": scenario.wire.grads or "bf16", **comparison.choices[label].settings}
    cluster = {"sites": 1, "link": None} if label != method else {"link": "10Gbit/s,30ms"}
    plan = simdist.plan(MODEL, settings, **CLUSTER | cluster)
    [point] = [one for one in comparison.to_dict()["plans"][label]["curve"] if one["bandwidth"] == 1e10]
    assert point["seconds"] == pytest.approx(TOKENS * multiplier / plan.global_batch * plan.step_seconds, rel=1e-9)


@pytest.mark.slow
def test_all_methods_fit_a_site_of_one_gpu_and_differences_are_stated(comparison):
    assert [one.method for one in comparison.choices.values() if one.is_one_site] == ["AdamW", "Muon", "Sparse", "Mine"]
    assert comparison.fixed_settings == {"Sparse": ["wire.grads=topk(k=25)"]}
    assert "global batch" in [one.condition.name for one in comparison.differences]
    assert comparison.choices["Sparse"].global_batch == 2 * comparison.choices["AdamW"].global_batch


@pytest.mark.slow
def test_the_figure_draws_each_time_within_its_interval(comparison):
    [axes] = plot_real_size(comparison).axes
    [line] = [line for line in axes.lines if line.get_label() == "Muon"]
    days = comparison.time_curves["Muon"][1e7] / 86400
    assert line.get_xydata()[0] == pytest.approx([1e7, days])
    corners = axes.collections[1].get_paths()[0].vertices
    ends = np.unique(corners[corners[:, 0] == corners[0, 0], 1])
    assert ends == pytest.approx(np.array(comparison.find_interval("Muon")) * days / comparison.expected["Muon"].value)


@pytest.mark.slow
@pytest.mark.usefixtures("few_rows")
def test_methods_have_the_steps_of_the_same_rows_of_a_ranking(study, comparison):
    ranking = simdist.rank_methods(MODEL, SMALL, **CLUSTER, multipliers=study, tokens=TOKENS)
    rows = {row.candidate.label: row.plan.step_seconds for row in ranking.methods}
    for label, row in (("AdamW", "AdamW"), ("Muon", "Muon"), ("AdamW, one site alone", "AdamW, one site")):
        assert comparison.choices[label].step_seconds[1e9] == rows[row]
    assert ranking.real_size.time_curves["Muon"] == comparison.time_curves["Muon"]
    assert ranking.real_size.choices["AdamW, pipeline"].method == "AdamW"


@pytest.mark.slow
@pytest.mark.usefixtures("few_rows")
def test_plan_weighs_its_rows_by_given_multipliers(call):
    words = ["plan", MODEL, *OPTIONS, "--link=1Gbit/s,30ms", "--tokens=1B", "--json"]
    status, printed, errors = call(*words, "--multiplier=Muon=0.5")
    assert status == 0, errors
    result = json.loads(printed)
    [days] = [row["days"] for row in result["methods"] if row["method"] == "Muon"]
    assert result["real_size"]["plans"]["Muon"]["curve"][4]["seconds"] == pytest.approx(0.5 * days * 86400)
    for wrong in ("Moun=0.5", "Muon=0", "Muon"):
        status, _, errors = call(*words, f"--multiplier={wrong}")
        assert (status, "--multiplier" in errors) == (2, True)


@pytest.mark.slow
def test_the_command_loads_a_users_class_only_with_trust(call, folder, comparison):
    words = ["report", folder, "--model", MODEL, *OPTIONS, "--tokens=1B"]
    status, _, errors = call(*words)
    assert (status, "--trust" in errors, "MyOptimizer" in errors) == (2, True, True)
    with pytest.raises(UntrustedCodeError):
        simdist.report(folder, model=MODEL, settings=SMALL, **CLUSTER)
    status, printed, errors = call(*words, "--trust", "--json", "--csv=tables")
    assert status == 0, errors
    result = json.loads(printed)
    assert result["conclusion"] == comparison.conclusion
    assert Path(result["figure"]).parents[1] == Path(result["report"]).parent == folder / MODEL
    page = Path(result["report"]).read_text()
    assert all(one.span in page for one in comparison.ranges)
    assert comparison.describe_own_link() in page
    assert "Mine" in Path("tables/real_size.csv").read_text()
    assert len(simdist.load(folder)) == 12


@pytest.mark.slow
@pytest.mark.parametrize(("key", "value"), [("optimizer.lr", 0.1), ("wire.grads", "sign"), ("wire", {"grads": "int8"})])
def test_settings_that_would_change_a_method_are_rejected(study, key, value):
    with pytest.raises(InputError, match=f"^{key}.*multipliers"):
        study.at_size(MODEL, {**SMALL, key: value}, **CLUSTER)


@pytest.mark.parametrize(("accumulate", "expected"), [(1, [["1.5×", "2×"]]), (2, [])])
@pytest.mark.slow(quick=1)
def test_a_rounded_ratio_of_batches_is_stated(tmp_path, accumulate, expected):
    base = {"steps": 4, "workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.02}}
    methods = {"Small": {"workload.batch": 8}, "Large": {"workload.batch": 12}}
    runs = simdist.study(simdist.StudySettings(base=base, methods=methods, seeds=(0,)), out=tmp_path, progress=False)
    settings = {**SMALL, "accumulate": accumulate, "wire.grads": "bf16", "wire.params": "int8"}
    notes = runs.at_size(MODEL, settings, sites=1, gpus_per_site=2).notes
    assert [re.findall(r"[\d.]+×", note) for note in notes if "accumulate=N" in note] == expected


@pytest.mark.parametrize(("replicas", "stages", "expected"), [(1, 2, 2), (2, 2, None), (1, 1, None)])
def test_only_a_pipeline_without_replicas_crosses_the_sites(replicas, stages, expected):
    [cluster] = build_plan_scenarios(MODEL, SMALL, {}, SiteLayout(**CLUSTER)).values()
    assert carry_settings({"mesh": {"replicas": replicas, "stages": stages}}, cluster, 1).get("mesh.stages") == expected


@pytest.mark.slow
@pytest.mark.cover(0)
def test_one_site_has_no_row_for_one_site_alone(study):
    assert not any(one.is_one_site for one in study.at_size(MODEL, SMALL, sites=1, gpus_per_site=2).choices.values())


@pytest.mark.parametrize("words", [["--tokens=1B"], ["--trust"], ["--model", MODEL, "--retime=network.latency=1ms"]])
def test_options_that_would_be_ignored_are_rejected(call, words):
    status, _, errors = call("report", "runs", *words)
    assert (status, words[-1].partition("=")[0] in errors) == (2, True)


@pytest.mark.parametrize(
    ("layout", "given", "link"),
    [
        (SiteLayout(2), [], "1Gbit/s,30ms"),
        (SiteLayout(2, link="5ms"), [], "5ms,1Gbit/s"),
        (SiteLayout(2), ["network.bandwidth", "network.latency"], None),
        (SiteLayout(1), [], None),
    ],
)
def test_the_default_link_fills_only_what_is_missing(layout, given, link):
    assert complete_link(layout, given).link == link


@pytest.mark.parametrize(
    ("settings", "fixed"),
    [
        ({"optimizer": {"name": "orth_dion", "rank": 4}}, ["optimizer.rank=4"]),
        ({"optimizer": {"name": "orth_dion", "rank_fraction": 0.5}, "wire.grads": "topk(fraction=0.1)"}, []),
        (
            {"compression.replicas": {"name": "error_feedback", "codec": "topk(k=3)"}},
            ["compression.replicas.codec=topk(k=3)"],
        ),
        ({"wire.grads": "topk(k=3,chunk=64)"}, []),
    ],
)
def test_fixed_sizes_are_found(settings, fixed):
    [scenario] = build_plan_scenarios(MODEL, settings, {}, SiteLayout(**CLUSTER)).values()
    assert list_fixed_settings(scenario) == fixed


@pytest.mark.slow
def test_a_method_whose_losses_depend_on_its_replicas_keeps_its_multiplier_on_one_site():
    settings = {**SMALL, "mesh.shards": 2, "mesh.tensor": 1, "wire.grads": "bf16"}
    [cluster] = build_plan_scenarios(MODEL, settings, {}, SiteLayout(**CLUSTER | {"gpus_per_site": 2})).values()
    methods = {"AdamW": {}, "8-bit": {"wire.grads": "int8"}}
    multipliers = {"AdamW": TokenMultiplier(1.0, is_baseline=True), "8-bit": TokenMultiplier(0.5)}

    comparison = compare_plans(cluster, methods, multipliers, settings)

    alone = comparison.choices["8-bit, one site alone"]
    plan = simdist.plan(override(cluster, {**methods["8-bit"], **alone.settings}))
    assert plan.scenario.mesh.replicas == 1
    assert plan.bottleneck_bytes_per_step == 0
    assert plan.global_batch == comparison.choices["8-bit"].global_batch
    assert alone.step_seconds[1e7] == pytest.approx(plan.step_seconds)
    assert comparison.ranges[0].labels == ("8-bit, one site alone",)
    assert comparison.choices["AdamW, one site alone"].settings["mesh.replicas"] == 1
    assert comparison.exact == ["AdamW"]
    assert not comparison.differences


def test_plans_name_fixed_sizes_start_ups_and_rejected_methods():
    [cluster] = build_plan_scenarios(MODEL, SMALL, {}, SiteLayout(**CLUSTER)).values()
    methods = {
        "Late": {"compression.replicas": {"name": "powersgd", "rank": 1, "start": 1000}},
        "Wrong": {"optimizer.lr": -1},
    }
    multipliers = dict.fromkeys(methods, TokenMultiplier(1.0, source="budgets"))
    comparison = compare_plans(cluster, methods, multipliers, SMALL)
    assert ([*comparison.choices], comparison.tokens) == (["Late", "Late, one site alone"], 100e9)
    assert comparison.fixed_settings == {"Late": ["compression.replicas.rank=1"]}
    assert ["Wrong" in sentence for sentence in comparison.omissions] == [True]
    assert comparison.choices["Late"].slow_link_bytes > 0
    assert comparison.setup["Model"].endswith(" 512 tokens per step")
    for part in ("Left out Wrong: optimizer.lr", "One site alone", "0.8 to 1.8", "start-up of 1,000 steps"):
        assert sum(part in note for note in comparison.notes) == 1
    with pytest.raises(InputError, match=r"AdamW.*memory"):
        compare_plans(override(cluster, {"compute.memory": "1MB"}), {"AdamW": {}}, {"AdamW": TokenMultiplier(1.0)})
    for tokens in (0, -1, float("inf"), "1B"):
        with pytest.raises(InputError, match=f"tokens: got {tokens!r}"):
            compare_plans(cluster, methods, multipliers, SMALL, tokens)


@pytest.mark.parametrize(("shards", "chosen"), [(2, "owner"), pytest.param(1, "gather", marks=pytest.mark.slow)])
def test_the_default_form_follows_the_mesh_at_real_size(shards, chosen):
    settings = {**SMALL, "mesh.shards": shards}
    [cluster] = build_plan_scenarios(MODEL, settings, {}, SiteLayout(**CLUSTER | {"gpus_per_site": shards})).values()
    forms = ("auto", chosen)
    methods = {form: {"optimizer": {"name": "muon", "form": form}, "wire.grads": "int8"} for form in forms}
    choices = compare_plans(cluster, methods, dict.fromkeys(forms, TokenMultiplier(1.0)), settings).choices
    assert choices["auto"].step_seconds == choices[chosen].step_seconds
