"""A report repeats what training said about its runs."""

import html
from dataclasses import replace

import pytest

import simdist
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.warnings import describe_training_notes, explain_one_replica
from tests.runs.resumed_runs import report_quickly

BASE = {
    "steps": 2,
    "workload": {"name": "byte_gpt", "width": 32, "depth": 1, "heads": 2, "context": 4, "validation_batches": 1},
    "mesh": {"shards": 2},
    "overlap": "none",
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


@pytest.mark.slow
def test_the_ledger_confirms_the_explanation(folder):
    sent = compare([folder]).data.traffic["total"]
    assert sent["Thin"] > sent["Dense"]
    assert sent["Short"] / sent["Dense"] == pytest.approx(0.25, rel=0.02)


@pytest.mark.slow
def test_notes_on_the_engine_and_on_retimed_settings_are_left_out(runs):
    run = replace(runs["Dense"], changes={"compute.contention": 0})
    run.training_environment["notes"] += ["engine: is slow", "engine.chunk: has no effect"]
    assert [note.split(": ")[1] for note in describe_training_notes([run])] == ["lr_schedule.warmup"]
