"""Reports warn about mismatched runs, on the page and on stderr, and never treat unfinished runs as final."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from simdist import report
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.loss_metrics import choose_loss_kind, choose_target, final_loss
from simdist._src.reports.compare.warnings import list_warnings
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.reports.summary_tables.runs import run_table
from simdist._src.runs.storage.numerics import FORMER_TIMES_NOTE, TIMING_REVISION
from simdist._src.runs.storage.run_reader import find_runs, find_unfinished
from tests.runs.resumed_runs import report_quickly


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    report_quickly(monkeypatch)


EPYC = {"processor": "EPYC", "architecture": "x86_64", "cpu_capability": "AVX2", "torch": "2.13.0+cpu", "threads": 1}
XEON = {**EPYC, "processor": "Xeon", "cpu_capability": "AVX512"}
RATES = (1e7, 1e9)


def told(*paths: Path) -> list[str]:
    return compare(paths).notices()


# -- data and arithmetic ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_runs_that_match_need_no_notice(write_run, tmp_path: Path) -> None:
    for name in ("adamw", "muon"):
        write_run(name, optimizer=name, environment={"data_sha256": "ab" * 32, "arithmetic": EPYC}, status="done")
    assert told(tmp_path) == []
    assert 'class="notice"' not in report([tmp_path]).read_text()


def test_times_of_an_earlier_model_are_named_beside_current_ones(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw", environment={"timing_revision": TIMING_REVISION - 1})
    write_run("b", optimizer="muon", environment={"timing_revision": TIMING_REVISION})
    assert told(tmp_path) == [f"AdamW: {FORMER_TIMES_NOTE}."]


def test_runs_of_earlier_versions_alone_need_none_either(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw")
    write_run("b", optimizer="muon")
    assert told(tmp_path) == []


@pytest.mark.parametrize(
    ("other", "words"),
    [
        (XEON, ["processor EPYC: AdamW; Xeon: Muon", "AVX2: AdamW; AVX512: Muon"]),
        ({**EPYC, "torch": "2.14.0"}, ["torch 2.13.0+cpu: AdamW; 2.14.0: Muon"]),
        ({**EPYC, "device": "H200"}, ["GPU none: AdamW; H200: Muon"]),
        ({}, ["processor EPYC: AdamW; not recorded: Muon"]),
    ],
    ids=["processor", "torch", "GPU", "earlier version"],
)
def test_other_arithmetic_is_told_with_the_runs(
    write_run, tmp_path: Path, other: dict[str, Any], words: list[str]
) -> None:
    write_run("a", optimizer="adamw", environment={"arithmetic": EPYC})
    write_run("b", optimizer="muon", environment={"arithmetic": other})
    [notice] = told(tmp_path)
    assert "different numerics" in notice
    assert all(part in notice for part in words)


def test_threads_follow_the_engine_and_are_not_told(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw", environment={"arithmetic": EPYC})
    write_run("b", optimizer="muon", environment={"arithmetic": {**EPYC, "threads": 2}})
    assert told(tmp_path) == []


def test_a_run_that_changed_on_the_way_is_told_and_counts_by_how_it_ended(write_run, tmp_path: Path) -> None:
    changed = {"arithmetic": EPYC, "arithmetic_changes": [{"after_step": 20, "arithmetic": XEON}]}
    write_run("a", optimizer="adamw", environment={"arithmetic": XEON})
    write_run("b", optimizer="muon", environment=changed)
    [notice] = told(tmp_path)
    assert re.fullmatch(r"Resumed .*numerics.*: Muon\.", notice)


def test_plans_have_no_data_and_no_arithmetic(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw", environment={"data_sha256": "ab" * 32, "arithmetic": EPYC})
    plan = write_run("b", optimizer="muon", environment={"data_sha256": "none (plan)"})
    summary = json.loads((plan / "summary.json").read_text())
    (plan / "summary.json").write_text(json.dumps({**summary, "engine": "plan"}))
    assert told(tmp_path) == []


@pytest.mark.slow
def test_of_many_runs_some_are_named(write_run, tmp_path: Path) -> None:
    for seed in range(9):
        write_run(str(seed), settings={"seed": seed}, cut=100, status="failed", val_every=10)
    [notice] = list_warnings(find_runs([tmp_path]))
    assert re.search(r"“AdamW, seed 5 \(failed .*\)” and 3 more", notice)


@pytest.mark.slow
def test_notices_are_on_the_page_and_on_stderr(write_run, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run("x/a", optimizer="adamw", environment={"arithmetic": EPYC})
    write_run("x/b", optimizer="muon", environment={"arithmetic": EPYC | {"torch": "1.0"}})
    (write_run("x/stopped") / "summary.json").unlink()
    report_command([tmp_path / "x"], None)
    printed = capsys.readouterr()
    text = (tmp_path / "x" / "report.html").read_text()
    assert "Note: Computed with different numerics" in printed.err
    assert re.search(
        rf"Not finished[^:]*: {re.escape(str(tmp_path / 'x' / 'stopped'))}\.", " ".join(printed.err.split())
    )
    top = text[: text.index("<h2>")]
    assert re.findall(r'class="notice">(\w+)', top) == ["Computed", "Not"]
    assert build_report_data(compare([tmp_path / "x"]))["notices"][0].startswith("Computed with different numerics")


# -- runs that did not come to their end ------------------------------------------------------------------------------


@pytest.mark.parametrize("status", ["interrupted", "failed"])
def test_a_run_that_ended_early_says_so_in_its_label(write_run, tmp_path: Path, status: str) -> None:
    write_run("a", cut=20, status=status)
    [run] = find_runs([tmp_path])
    assert (run.finished, run.label) == (False, f"AdamW ({status} at step 20 of 200)")


def test_a_folder_without_a_status_is_told_by_its_steps(write_run, tmp_path: Path) -> None:
    write_run("a", optimizer="adamw")
    write_run("b", optimizer="muon", cut=20)
    assert [run.label for run in find_runs([tmp_path])] == ["AdamW", "Muon (stopped at step 20 of 200)"]


def test_a_run_that_ended_early_sets_no_target(write_run, tmp_path: Path) -> None:
    write_run("whole", optimizer="muon", status="done")
    write_run("cut", optimizer="adamw", cut=20, status="interrupted")
    runs = find_runs([tmp_path])
    target = choose_target(runs)
    assert target.loss == pytest.approx(1 + 4 * math.exp(-0.02 * 200))
    assert "(Muon)" in target.rule
    assert "unfinished runs" in target.rule


def test_a_run_without_validation_does_not_choose_for_those_that_came_to_their_end(write_run, tmp_path: Path) -> None:
    write_run("whole", optimizer="muon", status="done")
    write_run("cut", optimizer="adamw", cut=5, status="failed")
    runs = find_runs([tmp_path])
    assert choose_loss_kind(runs) == "validation"
    assert final_loss(runs[0], "validation") == math.inf
    text = report([tmp_path]).read_text()
    assert "AdamW (failed at step 5 of 200)" in text


def test_what_is_shown_of_it_is_marked_as_so_far(write_run, tmp_path: Path) -> None:
    write_run("whole", optimizer="muon", status="done", retimed=RATES)
    write_run("cut", optimizer="adamw", cut=20, status="interrupted", retimed=RATES)
    table = run_table(compare([tmp_path]))
    cut, whole = (dict(zip(table.header, row, strict=True)) for row in table.texts)
    for name in (
        "training loss of the last step",
        "final validation loss",
        "sent in total",
        "simulated time, 1 Gbit/s",
    ):
        assert cut[name].endswith(" so far"), name
        assert "so far" not in whole[name]
    assert [text for name, text in cut.items() if name.startswith(("time to", "sent per worker to"))] == [
        "not so far"
    ] * 4


def test_a_target_that_it_did_reach_is_its_own(write_run, tmp_path: Path) -> None:
    """A faster method that was stopped early may still be the first to reach the others' final loss."""
    write_run("whole", optimizer="muon", status="done", rate=0.01)
    write_run("cut", optimizer="adamw", cut=190, status="interrupted", rate=0.05)
    comparison = compare([tmp_path])
    times = [time for by_seed in comparison.log_times.values() for each in by_seed.values() for time in each]
    assert len(times) == 2
    assert all(map(math.isfinite, times))


def test_a_run_that_ended_early_does_not_set_the_target(write_run, tmp_path: Path) -> None:
    write_run("whole", optimizer="muon", status="done")
    target = compare([tmp_path]).target.loss
    write_run("cut", cut=190, status="failed", rate=0.2)
    assert compare([tmp_path]).target.loss == target


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("losses", [True, False], ids=["cut short", "without losses"])
def test_without_a_final_loss_there_is_no_target(
    write_run, tmp_path: Path, losses: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()  # figures have to say why one of them is left out
    folder = write_run("a", cut=20 if losses else None, status="failed" if losses else "done", retimed=RATES)
    if not losses:
        forget_losses(folder)
    comparison = compare([tmp_path])
    assert not comparison.target.exists
    assert not any("time to" in name for name in run_table(comparison).header)
    assert build_report_data(comparison)["target"]["loss"] is None
    text = report([tmp_path]).read_text()
    why = "no run finished" if losses else "recorded no loss"
    assert why in text
    assert re.search(rf"no target loss: [^.]*{why}\.", text)
    assert "nan" not in re.sub(r"[\w+/=]{200,}", "", text)  # without the base64 of figures and plotly


def forget_losses(folder: Path) -> None:
    """Leave the rows of a plan: all but the losses."""
    for file in folder.rglob("steps.parquet"):
        found = pq.read_table(file)
        for name in ("train_loss", "val_loss"):
            nothing = pa.nulls(found.num_rows, pa.float64())
            found = found.set_column(found.column_names.index(name), name, nothing)
        pq.write_table(found, file)


def test_a_run_that_failed_before_its_first_step_holds_no_result(write_run, tmp_path: Path) -> None:
    write_run("whole", status="done")
    folder = write_run("failed", status="failed")
    summary = json.loads((folder / "summary.json").read_text())
    (folder / "summary.json").write_text(json.dumps({**summary, "steps": 0}))
    assert [run.path.name for run in find_runs([tmp_path])] == ["whole"]
    assert find_unfinished([tmp_path]) == [folder]
