"""A report repeats what training said about its runs, and names an auxiliary learning rate that nobody chose."""

import html
from dataclasses import replace

import pytest

import simdist
from simdist.commands.report_command import report_command
from simdist.optimizers.base import optimizers
from simdist.reports.compare.comparison import compare, compare_runs
from simdist.reports.compare.conditions import AUXILIARY_RATE
from simdist.reports.compare.run_conditions import DEFAULT_AUXILIARY_LR
from simdist.reports.compare.warnings import describe_training_notes, explain_one_replica
from simdist.storage.tuning_file import TuningFile, TuningRecord
from tests.runs.resumed_runs import report_quickly

BASE = {
    "steps": 2,
    "workload": {"name": "byte_gpt", "width": 32, "depth": 1, "heads": 2, "context": 4, "validation_batches": 1},
    "mesh": {"shards": 2},
    "optimizer": {"name": "adamw", "lr": 0.01},
}
LOW_RANK = {"name": "orth_dion", "lr": 0.02, "rank": 2}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    out = tmp_path_factory.mktemp("one_replica") / "runs"
    methods = {
        "Dense": {"lr_schedule.warmup": 5, "compute.contention": 0.1},
        "Thin": {"optimizer": LOW_RANK},
        "Short": {"wire.params": "int8", "wire.grads": "int8"},
    }
    simdist.sweep(simdist.Scenario.from_dict(BASE), methods=methods, out=out, progress=False)
    return out


@pytest.fixture
def runs(folder):
    return compare([folder]).first_runs


def test_the_text_and_the_page_open_with_what_one_replica_rules_out(folder, runs, capsys, monkeypatch):
    (explanation,) = explain_one_replica(runs)
    assert [label for label in runs if label in explanation] == ["Thin"]
    assert explain_one_replica({"Dense": runs["Dense"]}) == []
    report_quickly(monkeypatch)
    data = report_command([folder], None)
    assert data["conclusion"].startswith(explanation)
    assert explanation in " ".join(capsys.readouterr().out.split())
    page = html.unescape((folder / "report.html").read_text())
    notes = describe_training_notes([*runs.values()])
    assert [note.split(": ")[:2] for note in notes] == [
        ["Dense", "lr_schedule.warmup"],
        ["Dense", "compute.contention"],
        ["Short", "wire.params"],
    ]
    assert all(text in page for text in (explanation, *notes))
    assert {*notes} <= {*data["notices"]}


def test_the_ledger_confirms_the_explanation(folder):
    sent = compare([folder]).data.traffic["total"]
    assert sent["Thin"] > sent["Dense"]
    assert sent["Short"] / sent["Dense"] == pytest.approx(0.25, rel=0.02)


def test_notes_on_the_engine_and_on_retimed_settings_are_left_out(runs):
    run = replace(runs["Dense"], changes={"compute.contention": 0})
    run.training_environment["notes"] += ["engine: is slow", "engine.chunk: has no effect"]
    assert [note.split(": ")[1] for note in describe_training_notes([run])] == ["lr_schedule.warmup"]


def with_auxiliary(rate):
    return LOW_RANK | {"auxiliary": {"name": "adamw", "lr": rate}}


def find_unequal_rates(comparison):
    differences = (one for one in comparison.data.differences if one.condition is AUXILIARY_RATE)
    return [by_label for one in differences for by_label in one.values.values()]


@pytest.mark.parametrize(
    ("dense", "thin", "is_named"),
    [
        (BASE["optimizer"], [with_auxiliary(0.001)], True),
        (BASE["optimizer"], [{"name": "sam", "lr": 0.02, "base": with_auxiliary(0.001)}], True),
        (with_auxiliary(0.01) | {"name": "dion"}, [with_auxiliary(0.001)], True),
        ({"name": "adamw", "lr": 0.001}, [with_auxiliary(0.001)], False),
        ({"name": "adamw", "lr": 0.001}, [with_auxiliary(0.003)], False),
        (BASE["optimizer"], [with_auxiliary(0.001), with_auxiliary(0.003)], False),
    ],
    ids=["default", "wrapped", "only the rival chose", "equal", "chosen", "swept"],
)
def test_an_untouched_auxiliary_rate_is_an_unequal_condition(runs, dense, thin, is_named):
    sides = [*((runs["Thin"], one) for one in thin), (runs["Dense"], dense)]
    comparison = compare_runs([replace(run, scenario=run.scenario | {"optimizer": one}) for run, one in sides])
    assert find_unequal_rates(comparison) == [{"Dense": "0.01", "Thin": "0.001"}] * is_named


@pytest.mark.parametrize(("key", "is_named"), [("optimizer.lr", True), ("optimizer.auxiliary.lr", False)])
def test_a_default_rate_that_tuning_chose_is_not_named(folder, key, is_named):
    search = {"chosen": {key: 0.001}, "trials": [{"changes": {key: rate}} for rate in (0.001, 0.003)]}
    record = TuningRecord(folder, TuningFile.model_validate({"methods": {"Thin": search}}))
    assert bool(find_unequal_rates(replace(compare([folder]), tunings=[record]))) == is_named


def test_all_built_in_optimizers_have_the_same_default_auxiliary_rate():
    fields = (optimizers.get(name).model_fields.get("auxiliary") for name in optimizers.names())
    defaults = (field.get_default(call_default_factory=True) for field in fields if field)
    assert {default.lr for default in defaults if default} == {DEFAULT_AUXILIARY_LR}
