"""An advantage that only one side has is removed by retiming, or named in every output of a report."""

import html
import json
import random
import re
import warnings
from types import SimpleNamespace

import pytest

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.comparison import Comparison, compare
from simdist._src.reports.compare.conditions import BATCH, CONDITIONS, Amount, Difference, Rival, find_differences
from simdist._src.reports.compare.run_conditions import _describe_tuning
from simdist._src.reports.compare.winners import list_winners
from simdist._src.reports.figures import comparison as figures
from simdist._src.reports.page import html_report
from simdist._src.reports.page.headline import state_conclusion
from tests.reports.page.planned_runs import plan_run, retime_to_target
from tests.reports.page.repeated_reports import print_latex, share_one_site_plans
from tests.runs.resumed_runs import report_quickly

DATAFLOW = {"overlap.policy": "dataflow"}
#: The settings of the two sides, and the condition that must be named; None if retiming removes the advantage.
ADVANTAGES = {
    "larger model": ({"workload.depth": 2}, {}, "model and data"),
    "more replicas": ({"mesh.replicas": 4}, {}, "global batch"),
    "larger micro-batch": ({"workload.batch": 8}, {}, "global batch"),
    "more steps": ({}, {"steps": 150}, "tokens"),
    "no clipping": (DATAFLOW, {**DATAFLOW, "clip_grad_norm": 1.0}, "overlap"),
    "one hop": ({"mesh.one_hop": True}, {}, "layout"),
    "no recomputation": ({}, {"activation_checkpointing": "full"}, "layout"),
    "shorter link": ({"network.latency": "100us"}, {}, "timing"),
    "second learning rate": ({}, {}, "tuning"),
    "overlap policy": (DATAFLOW, {"overlap.policy": "none"}, None),
    "policy that suits one side": ({"overlap.policy": "fsdp"}, {"overlap.policy": "fsdp"}, None),
}
#: As fast as ``cpu-core``, but without its cost for each operator and bucket.
FUSED_DEVICE = {"compute.device": "custom", "compute.peak_flops": 1e11}


def collect_outputs(folder, capsys, monkeypatch, target):
    """Return the report's data, and by output the text that a reader of only that output would see first."""
    drawn = []

    def draw_one_figure(comparison, *_):
        drawn.extend(figures.draw_selected(comparison, ["loss_vs_steps"], None))
        return []

    report_quickly(monkeypatch)
    share_one_site_plans(monkeypatch)
    monkeypatch.setattr(html_report, "draw_all", draw_one_figure)
    capsys.readouterr()
    data = report_command([folder], None, csv=folder / "csv", target=target)
    text = " ".join(capsys.readouterr().out.split())
    page = html.unescape(re.search(r'<div id="conclusion">(.*?)</div>', (folder / "report.html").read_text(), re.S)[1])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simdist.load(folder).time_to_target(target)
    print_latex([folder])
    latex = capsys.readouterr()
    table = folder / "csv" / "conditions.csv"
    outputs = {
        "text": text.partition("fastest")[0].partition("Fastest")[0],
        "page": page.partition("fastest")[0].partition("Fastest")[0],
        "python": " ".join(str(warning.message) for warning in caught),
        "notes": " ".join(latex.err.split()),
    }
    names = {
        "json": json.dumps(data["unequal_conditions"]),
        "latex": latex.out,
        "csv": table.read_text() if table.exists() else "",
        "figure": " ".join(label.get_text() for label in drawn[0].figure.findobj(lambda one: hasattr(one, "get_text"))),
    }
    return data, outputs, names


@pytest.mark.slow
@pytest.mark.cover(5, ids=["^(?!larger micro-batch)"])
@pytest.mark.parametrize(
    "advantage",
    [pytest.param(key, marks=[pytest.mark.slow] * (key not in ("larger model", "one hop"))) for key in ADVANTAGES],
)
def test_an_advantage_is_removed_or_named_in_every_output(advantage, tmp_path, capsys, monkeypatch):
    favored, other, condition = ADVANTAGES[advantage]
    draw = random.Random(advantage)
    # Only an optimizer's own messages depend on clipping or on the policy fsdp.
    labels = ["AdamW", "Orth-Dion"]
    if not other.keys() & {"clip_grad_norm", "overlap.policy"}:
        draw.shuffle(labels)
    sides = {
        label: {"workload.depth": 1, **FUSED_DEVICE, **side}
        for label, side in zip(labels, (favored, other), strict=True)
    }
    rates = {label: draw.uniform(0.02, 0.03) for label in labels}
    runs = {label: plan_run(tmp_path, label, rates[label], **settings) for label, settings in sides.items()}
    if condition == "tuning":
        plan_run(tmp_path / "tuned", labels[0], 0.01, **sides[labels[0]], **{"optimizer.lr": 0.5})
    # Methods on different models or hardware are timed only to a target that the user gives.
    target = 3.0 if condition in ("model and data", "timing") else None
    data, outputs, names = collect_outputs(tmp_path, capsys, monkeypatch, target)

    if condition is None:
        assert data["unequal_conditions"] == []
        assert all("overlap.policy=dataflow" in text for text in outputs.values()), outputs
        expected = {label: retime_to_target(run, data["target"]["loss"], 1e8, DATAFLOW) for label, run in runs.items()}
        times = {row["method"]: row["100 Mbit/s"] for row in data["times"] if row["method"] in runs}
        assert times == pytest.approx(expected)
        return
    difference = data["unequal_conditions"][0]
    assert difference["condition"] == condition
    quantity, values = next(iter(difference["values"].items()))
    assert values.keys() == {*labels}
    assert len({*values.values()}) == 2
    for name, text in outputs.items():
        assert all(part in text for part in (quantity, *values.values(), difference["remedy"])), name
    for name, text in names.items():
        assert condition in " ".join(text.split()), name


def test_every_condition_has_an_advantage_that_tests_it():
    tested = {condition for _, _, condition in ADVANTAGES.values()} | {"connections"}
    assert tested >= {condition.name for condition in CONDITIONS}


@pytest.mark.parametrize(
    ("batches", "is_equal"),
    [
        ({"a": [64], "b": [64]}, True),
        ({"a": [1000], "b": [1015]}, True),
        ({"a": [1000], "b": [1030]}, False),
        ({"a": [64, 256]}, True),
        ({"a": [64, 256], "b": [256, 64]}, True),
        ({"a": [64, 256], "b": [64]}, False),
        ({"a": [64], "b": [None]}, True),
    ],
)
def test_a_condition_is_the_subject_only_if_every_method_gets_each_value(batches, is_equal):
    rivals = {
        f"{name} {size}": Rival({"optimizer.name": name, "accumulate": size}, {BATCH: {"x": size and Amount(size)}})
        for name, sizes in batches.items()
        for size in sizes
    }
    assert [difference.condition for difference in find_differences(rivals)] == ([] if is_equal else [BATCH])


@pytest.mark.slow
def test_more_replicas_are_named_by_the_tokens_that_they_saw(tmp_path):
    base = {"steps": 2, "workload": {"name": "teacher", "batch": 4}, "optimizer": {"name": "sgd", "lr": 0.01}}
    runs = {}
    for name, replicas, accumulate in (("two", 2, 1), ("four", 4, 1), ("equal", 2, 2)):
        scenario = simdist.Scenario.from_dict({**base, "mesh": {"replicas": replicas}, "accumulate": accumulate})
        runs[name] = simdist.run(scenario, tmp_path / name, settings={"label": name}, progress=False)
    assert runs["two"].summary["parameters"] == sum(tensor.numel() for tensor in runs["two"].parameters.values())
    assert compare([tmp_path / "four", tmp_path / "equal"]).data.differences == []
    for is_recorded in (True, False):
        batch, tokens = compare([tmp_path / "two", tmp_path / "four"]).data.differences
        assert [*batch.values.values()] == [{"two": "8", "four": "16"}]
        assert [*tokens.values.values()] == [{"two": "16", "four": "32"}]
        if is_recorded:  # earlier releases stored no batch
            summary = {key: value for key, value in runs["two"].summary.items() if key != "global_batch"}
            (tmp_path / "two" / "summary.json").write_text(json.dumps(summary))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "quantity"),
    [
        ({"settings": {"workload.corpus": "/a/text"}}, {"settings": {"workload.corpus": "/b/text"}}, None),
        ({"settings": {"workload.tied": None}}, {"settings": {"workload.tied": True}}, "workload.tied"),
        ({"settings": {"workload.partition": {"name": "dirichlet"}}}, {}, "workload.partition"),
        ({"settings": {"mesh.sharding": "full"}}, {"settings": {"mesh.sharding": "optimizer"}}, "mesh.sharding"),
        ({"settings": {"accumulate_sync": "last"}}, {"settings": {"accumulate_sync": "every"}}, None),
        ({"cut": 100, "status": "interrupted"}, {}, None),
    ],
)
def test_a_stored_difference_counts_only_where_it_has_an_effect(write_run, tmp_path, first, second, quantity):
    write_run("a", **first)
    write_run("b", optimizer="muon", **second)
    found = [name for difference in compare([tmp_path]).data.differences for name in difference.values]
    assert found == ([quantity] if quantity else [])


@pytest.mark.parametrize(
    ("advantage", "by_time", "by_loss"),
    [
        ({}, True, True),
        ({"network": {"latency": 1e-6}}, False, True),
        ({"settings": {"compute": {"device": "h100"}}}, False, True),
        ({"network": {"collectives": "nccl"}}, True, True),
        ({"settings": {"workload.tied": True}}, False, False),
        ({"settings": {"accumulate": 2}}, True, False),
    ],
    ids=str,
)
def test_no_winner_is_named_by_what_an_advantage_decides(write_run, tmp_path, advantage, by_time, by_loss):
    write_run("a", settings={"workload.tied": False})
    settings = {"workload.tied": False, **advantage.get("settings", {})}
    write_run("b", optimizer="muon", floor=0.5, **{**advantage, "settings": settings})
    comparison = compare([tmp_path])
    conclusion = state_conclusion(comparison)
    assert bool(list_winners(comparison)) == ("fastest" in conclusion) == by_time
    assert (comparison.data.final_loss_verdict is not None) == ("has the lowest" in conclusion) == by_loss
    assert list_winners(compare([tmp_path], 2.0))


@pytest.mark.parametrize(("network", "is_ranked"), [({}, True), ({"latency": 1e-6}, False)])
def test_steps_on_different_hardware_are_not_ranked(write_run, tmp_path, monkeypatch, network, is_ranked):
    write_run("a")
    write_run("b", optimizer="muon", network=network)
    monkeypatch.setattr(Comparison, "lacks_losses", True)
    comparison = compare([tmp_path])
    assert bool(list_winners(comparison)) == ("shortest step" in state_conclusion(comparison)) == is_ranked


@pytest.mark.parametrize(("best", "expected"), [(0.02, None), (0.04, "up to the edge of the grid")])
def test_an_optimum_at_the_edge_of_one_grid_is_named(write_run, tmp_path, best, expected):
    for lr in (0.01, 0.02, 0.04):
        write_run(f"a{lr}", floor=1.0 + (lr != 0.02), settings={"optimizer.lr": lr})
        write_run(f"b{lr}", optimizer="muon", floor=1.0 + (lr != best), settings={"optimizer.lr": lr})
    found = [difference.values["tuning"]["Muon"] for difference in compare([tmp_path]).data.differences]
    assert found == ([expected] if expected else [])


LONG_LINK = {
    **DATAFLOW,
    "overlap.communicators": None,
    "network.latency": "50ms",
    "network.window": 256,
    "compute.mfu": 1.0,
}


@pytest.mark.slow
def test_an_outer_step_gets_as_many_connections_as_the_buckets(tmp_path):
    plan_run(tmp_path, "AdamW", **LONG_LINK)
    plan_run(tmp_path, "DiLoCo", optimizer="AdamW", schedule={"name": "diloco", "every": 2}, **LONG_LINK)

    def measure_rates(comparison):
        *_, seconds = comparison.data.step_seconds.values()
        return [comparison.data.traffic["slow-link"][label] / seconds[label] for label in ("AdamW", "DiLoCo")]

    aligned = build_comparison([tmp_path])
    buckets, outer = measure_rates(aligned)
    assert outer == pytest.approx(buckets, rel=0.02)
    assert (aligned.data.differences, "network.parallel_connections" in aligned.alignment) == ([], True)
    assert build_comparison([tmp_path], given=["network.window"]).alignment == aligned.alignment
    own = {"network.parallel_connections": [1]}
    simdist.retime(tmp_path, own)
    kept = build_comparison([tmp_path], retime=own)
    buckets, outer = measure_rates(kept)
    [difference] = kept.data.differences
    connections = difference.values["connections per worker"]
    assert float(connections["AdamW"]) / float(connections["DiLoCo"]) == pytest.approx(buckets / outer, rel=0.05)
    assert buckets > 2 * outer


@pytest.mark.slow
def test_connections_that_limit_nothing_are_neither_changed_nor_named(tmp_path):
    settings = {**LONG_LINK, "network.window": "1GB", **FUSED_DEVICE}
    plan_run(tmp_path, "AdamW", **settings)
    plan_run(tmp_path, "DiLoCo", optimizer="AdamW", schedule={"name": "diloco", "every": 2}, **settings)
    assert build_comparison([tmp_path]).condition_notes == []


def test_a_requested_policy_is_kept_and_its_effect_is_named(tmp_path):
    for label in ("AdamW", "Orth-Dion"):
        plan_run(tmp_path, label, **{"overlap.policy": "fsdp"})
    runs = simdist.load(tmp_path)
    with pytest.warns(UserWarning, match="overlap.policy=dataflow"):
        aligned = runs.retime(bandwidth=1e7).time_to_target()
    retimed = runs.retime({"overlap.policy": "fsdp"}, bandwidth=1e7)
    with pytest.warns(UserWarning, match="after the backward pass for Orth-Dion"):
        kept = retimed.time_to_target()
    assert aligned.seconds[1] < kept.seconds[1]
    with pytest.warns(UserWarning, match="after the backward pass for Orth-Dion"):
        retimed.fastest()


def test_many_methods_with_one_value_are_counted():
    difference = Difference(BATCH, {"tokens": {"A": "8", "B": "8", "C": "8", "D": "16", "E": "16"}})
    assert "8 for A and 2 others; 16 for D and E" in difference.describe()


@pytest.mark.parametrize(
    ("trials", "bracketed", "expected"),
    [(1, True, "none"), (2, True, "complete"), (2, False, "up to the edge of the grid")],
)
def test_a_method_counts_as_tuned_if_its_own_search_had_several_trials(trials, bracketed, expected):
    own = SimpleNamespace(trials=range(trials), bracketed={"optimizer.lr": bracketed})
    other = SimpleNamespace(trials=range(3), bracketed={"optimizer.lr": False})
    record = SimpleNamespace(data=SimpleNamespace(methods={"Muon": own, "AdamW": other}))
    method = SimpleNamespace(runs=[SimpleNamespace(scenario={"label": "Muon"})], settings=[{}], grid_edges=[])
    assert _describe_tuning(method, [record]) == expected
