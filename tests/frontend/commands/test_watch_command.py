"""``simdist watch`` shows existing runs, waits for new ones, and exits when they finish or on Ctrl-C."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from simdist._src.frontend.commands import watch_command
from simdist._src.runs.storage.live_status import write_progress
from tests.runs.resumed_runs import Call
from tests.runs.resumed_runs import call as call

Waiting = Callable[..., None]


def begin(folder: Path) -> None:
    folder.mkdir(parents=True)
    (folder / "scenario.yaml").write_text("steps: 10")


def go_on(folder: Path) -> None:
    wall = {"wall_seconds": 5.0, "simulated_seconds": 0.25, "sent_bytes_total": 2000}
    write_progress(folder, [{"step": step, "train_loss": 3.0 / step, **wall} for step in (1, 2)])


def end(folder: Path) -> None:
    (folder / ".progress.json").unlink()
    (folder / "summary.json").write_text(json.dumps({"status": "diverged", "steps": 4}))


def interrupt(folder: Path) -> None:
    raise KeyboardInterrupt


@pytest.fixture
def meanwhile(monkeypatch: pytest.MonkeyPatch) -> Waiting:
    """Say what happens between one look and the next, on a terminal."""
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "120")

    def set_up(folder: Path, *things: Callable[[Path], None]) -> None:
        left = iter(things)
        monkeypatch.setattr(watch_command.time, "sleep", lambda _: next(left)(folder))

    return set_up


def test_a_run_is_followed_from_before_its_beginning_to_its_end(call: Call, meanwhile: Waiting, tmp_path: Path) -> None:
    meanwhile(tmp_path / "run", begin, go_on, end)
    status, printed, errors = call("watch", tmp_path / "run")
    assert (status, errors) == (0, "")
    seen = ("Waiting for", "starting", "2/10", "1.5000", "250ms", "diverged")
    places = [printed.index(words) for words in seen]
    assert places == sorted(places)


def test_ctrl_c_is_how_looking_on_ends(call: Call, meanwhile: Waiting, tmp_path: Path) -> None:
    meanwhile(tmp_path / "run", begin, interrupt)
    status, _, errors = call("watch", tmp_path / "run")
    assert (status, errors) == (0, "")


@pytest.mark.slow
def test_a_sweep_ends_with_its_last_run(call: Call, meanwhile: Waiting, tmp_path: Path) -> None:
    (tmp_path / "sweep.yaml").write_text("over: {seed: [0, 1]}")
    for folder in (tmp_path / "a", tmp_path / "b"):
        begin(folder)
        go_on(folder)
    end(tmp_path / "a")
    meanwhile(tmp_path / "b", end)
    status, printed, _ = call("watch", tmp_path)
    assert status == 0
    assert printed.index("1 of 2 runs") < printed.index(", about") < printed.index("2 of 2 runs")


def test_a_pipe_gets_one_look(call: Call, tmp_path: Path) -> None:
    begin(tmp_path / "run")
    go_on(tmp_path / "run")
    status, printed, _ = call("watch", tmp_path / "run")
    assert status == 0
    assert printed.count("2/10") == 1
    status, printed, _ = call("watch", tmp_path / "run", "--json")
    [found] = json.loads(printed)
    assert (status, found["status"], found["losses"][-1]) == (0, "runs", 1.5)


def test_what_never_will_be_a_run_is_refused(call: Call, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path, words in (("file", "is a file"), ("nothing", "no runs")):
        status, _, errors = call("watch", tmp_path / path)
        assert status == 2
        assert words in errors
