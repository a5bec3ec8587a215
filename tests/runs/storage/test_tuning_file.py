"""Tuning trials are summarized in reports, but compared as runs only on request."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.summary_tables.comparison import tuning_table, winners_table
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.storage.tuning_file import TuningFile, TuningRecord
from simdist.errors import InputError

TRIALS: list[dict[str, Any]] = [
    {"changes": {"optimizer.lr": 0.1}, "seeds": [100, 101], "losses": [2.0, 2.2], "status": "done", "folder": "a"},
    {"changes": {"optimizer.lr": 0.2}, "seeds": [100, 101], "losses": [1.0, 1.2], "status": "done", "folder": "b"},
    {"changes": {"optimizer.lr": 0.4}, "seeds": [100], "losses": [None], "status": "diverged", "folder": "c"},
]


@pytest.fixture
def study(write_run, tmp_path: Path) -> Path:
    folder = tmp_path / "study"
    write_run("study/adamw")
    write_run("study/tuning/adamw/trial", settings={"seed": 100})
    method = {"chosen": {"optimizer.lr": 0.2}, "bracketed": {"optimizer.lr": False}, "trials": TRIALS}
    found = {"metric": "final_val_loss", "methods": {"AdamW": method}}
    (folder / "tuning" / "tuning.json").write_text(json.dumps(found))
    return folder


def test_trials_are_no_results(study: Path) -> None:
    assert [run.path.name for run in find_runs([study])] == ["adamw"]
    assert [run.path.name for run in find_runs([study / "tuning"])] == ["trial"]
    assert [run.path.name for run in find_runs([study / "tuning" / "adamw"])] == ["trial"]
    (study / "adamw" / "scenario.yaml").unlink()
    with pytest.raises(InputError, match=r"study .*tuning trials.*'.*/tuning'"):
        find_runs([study])


def test_the_page_shows_how_settings_were_chosen(study: Path) -> None:
    [tuning] = compare([study]).tunings
    table = tuning_table(tuning)
    assert table.texts == [
        ["AdamW", "lr 0.2", "100, 101", "1.1", "chosen"],
        ["AdamW", "lr 0.1", "100, 101", "2.1", ""],
        ["AdamW", "lr 0.4", "100", "diverged", ""],
    ]
    assert "Not bracketed" in table.note
    assert "AdamW (lr 0.2)" in table.note


@pytest.mark.parametrize(
    ("others", "told", "decided"),
    [
        ([[2.0, 2.2], [2.1, 2.2]], ["chosen", "", ""], "yes, 3 seeds"),
        # it leads by 0.1 and by 0: that is 0.05, and deviates by 0.07
        ([[1.1, 1.2], [2.0, 2.2]], ["chosen", "may be as good", ""], "yes, for these settings, 3 seeds"),
        ([[2.0], [2.0]], ["chosen", "", ""], "yes, 3 seeds"),  # hopeless on the first seed
        (None, ["chosen", "", ""], "yes, for these settings, 3 seeds"),
    ],
)
def test_who_wins_is_decided_for_the_settings_unless_tuning_knows_the_best(
    write_run, tmp_path: Path, others: list[list[float]] | None, told: list[str], decided: str
) -> None:
    """``others``: losses of the two settings that were not chosen; None: there was one tuning seed."""
    for seed in range(3):
        write_run(f"study/runs/adamw{seed}", settings={"seed": seed, "label": "AdamW"}, rate=0.02 + seed / 1000)
        write_run(f"study/runs/muon{seed}", settings={"seed": seed, "label": "Muon"}, rate=0.01 + seed / 1000)
    losses = [[1.0, 1.2], *others] if others else [[1.0], [1.1], [1.2]]
    trials = [
        {"changes": {"optimizer.lr": lr}, "seeds": [100, 101][: len(of)], "losses": of, "status": "done"}
        for lr, of in zip((0.2, 0.1, 0.4), losses, strict=True)
    ]
    method = {"chosen": {"optimizer.lr": 0.2}, "bracketed": {"optimizer.lr": True}, "trials": trials}
    (tmp_path / "study" / "tuning").mkdir()
    (tmp_path / "study" / "tuning" / "tuning.json").write_text(
        json.dumps({"methods": {"AdamW": method, "Muon": method}})
    )
    (tmp_path / "study" / "study.yaml").write_text("name: mine-quick")
    comparison = compare([tmp_path / "study"])
    assert [row[-1] for row in tuning_table(comparison.tunings[0]).texts][:3] == told
    assert winners_table(comparison).texts[0][-1] == decided
    cautions = " ".join(comparison.cautions)
    assert ("one seed (AdamW, Muon)" in cautions) == (others is None)
    assert "(mine-quick)" in cautions


def test_a_damaged_file_is_named(study: Path) -> None:
    (study / "tuning" / "tuning.json").write_text('{"methods": {"AdamW": {"chosen": 3}}}')
    with pytest.raises(InputError, match=r"tuning.json: methods.AdamW.chosen: got 3"):
        compare([study])


def test_only_a_finished_trial_with_losses_has_a_mean() -> None:
    trials = [
        TRIALS[0] | {"losses": [0.5], "status": "failed"},
        TRIALS[2] | {"losses": [], "status": "done"},
        TRIALS[1],
    ]
    record = TuningRecord(Path(), TuningFile(methods={"AdamW": {"chosen": TRIALS[1]["changes"], "trials": trials}}))
    assert [row[2:] for row in record.rows()] == [(True, pytest.approx(1.1)), (False, math.inf), (False, math.inf)]
