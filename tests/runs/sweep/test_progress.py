"""The sweep progress display: one line per finished run, and an estimate of the remaining time."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from simdist._src.runs.sweep.progress import SweepProgress, _TimeLeft


def test_runs_are_counted_and_the_rest_is_told(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # rich takes it for a terminal
    monkeypatch.setenv("COLUMNS", "100")
    with SweepProgress() as board:
        board.expect(2, 20)
        for name in ("first", "se[cond]"):
            watch = board.begin(name, 10)
            watch.log("the same of all")
            for step in range(1, 11):
                watch.show({"step": step, "train_loss": 1.0})
            board.end(name, 10, "done")
        board.restart(open_end=True)
        board.expect(1, 5)
        board.end("third", 5, "failed")
    printed = capsys.readouterr()
    assert re.findall(r"\[.*\] \S+: \w+", printed.out) == [
        "[1/2] first: done",
        "[2/2] se[cond]: done",
        "[1] third: failed",
    ]
    assert printed.err.count("the same of all") == 1
    assert "se[cond]" in printed.err
    assert re.search(r"about \d+ s left", printed.err)


def test_the_time_left_is_that_of_all_runs_to_come() -> None:
    with SweepProgress() as board:
        board.restart(open_end=True)
        board.set_future_steps(40, 90)
        board.expect(1, 10)
        board.end("first", 10, "done")
        whole = board._bars.tasks[board._all]
        whole.start_time, whole.stop_time = 0.0, 10.0
        assert str(_TimeLeft().render(whole)) == "about 40 s to 1 min 30 s left"
        board.set_future_steps(0, 0)
        board.expect(1, 10)
        assert str(_TimeLeft().render(whole)) == "about 10 s left"


def test_a_file_has_each_line_when_it_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "log"
    with log.open("w") as file, SweepProgress() as board:
        monkeypatch.setattr("sys.stdout", file)
        board.expect(2, 10)
        board.end("first", 5, "done")
        assert log.read_text() == "[1/2] first: done\n"
        monkeypatch.undo()


def test_nothing_moves_where_there_is_no_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with SweepProgress(apart=True) as board:
        board.expect(1, 5)
        board.end("only", 5, "done")
    printed = capsys.readouterr()
    assert (printed.out, printed.err) == ("", "[1/1] only: done\n")
