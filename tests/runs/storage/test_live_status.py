"""Another process can read each run's progress, and the expected number of runs, from the output folder."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from simdist._src.runs.storage.live_status import (
    MAX_PROGRESS_ROWS,
    UPDATE_INTERVAL,
    RunStatus,
    count_expected_runs,
    read_run_statuses,
)
from simdist._src.runs.storage.recorder import Recorder


@pytest.fixture
def recorder(tmp_path: Path) -> Recorder:
    folder = tmp_path / "sweep" / "a"
    folder.mkdir(parents=True)
    recorder = Recorder(folder)
    recorder.begin("steps: 1000\n", {"seed": 0})
    return recorder


def go_on(recorder: Recorder, steps: int, pace: float, loss: float = 2.0) -> None:
    first = len(recorder.steps) + 1
    for step in range(first, first + steps):
        sent = {"simulated_seconds": 0.1 * step, "sent_bytes_total": 10 * step}
        recorder.step({"step": step, "train_loss": loss, "wall_seconds": pace * step, **sent})


def test_a_run_tells_how_far_it_is_now_and_then(recorder: Recorder, tmp_path: Path) -> None:
    go_on(recorder, 3, UPDATE_INTERVAL / 4)
    [found] = read_run_statuses(tmp_path)
    assert (found.name, found.status, found.step, found.steps) == ("sweep/a", "begins", 0, 1000)
    go_on(recorder, 400, UPDATE_INTERVAL / 4)
    [found] = read_run_statuses(tmp_path / "sweep" / "a")
    assert (found.name, found.status, found.steps) == ("a", "runs", 1000)
    assert 403 - 4 <= found.step <= 403
    assert (found.simulated_seconds, found.sent_bytes) == (0.1 * found.step, 10 * found.step)
    assert len(found.losses) <= MAX_PROGRESS_ROWS + 1
    assert found.step_seconds == pytest.approx(UPDATE_INTERVAL / 4)
    assert found.seconds_left(found.heard) == pytest.approx((1000 - found.step) * UPDATE_INTERVAL / 4)
    assert found.seconds_left(found.heard + 7) == pytest.approx(found.seconds_left(found.heard) - 7)


def test_a_loss_that_is_no_number_is_left_out(recorder: Recorder, tmp_path: Path) -> None:
    go_on(recorder, 1, UPDATE_INTERVAL, math.nan)
    [found] = read_run_statuses(tmp_path)
    assert (found.step, found.losses) == (1, [])


def test_a_run_whose_folder_was_moved_writes_into_no_other(recorder: Recorder, tmp_path: Path) -> None:
    recorder.folder.rename(tmp_path / "moved")
    recorder.folder.mkdir()
    go_on(recorder, 2, UPDATE_INTERVAL)
    assert [*recorder.folder.iterdir()] == []


def test_runs_that_ended_say_what_came_out(write_run, tmp_path: Path) -> None:
    write_run("a", steps=20)
    [found] = read_run_statuses(tmp_path)
    assert found.ended
    assert (found.name, found.step, found.steps, found.seconds_left(1e9)) == ("a", 20, 20, 0.0)


@pytest.mark.parametrize(
    ("files", "runs"),
    [
        ({}, 0),
        ({"sweep.yaml": "over: {seed: [0, 1, 2], optimizer.lr: [0.1, 0.2]}"}, 6),
        ({"sweep.yaml": "methods: {a: {}, b: {}}\nover: {seed: [0, 1]}"}, 4),
        ({"study.yaml": "name: x"}, math.inf),
        ({"study.yaml": "name: x", "runs/sweep.yaml": "over: {seed: [0, 1]}"}, 2),
        ({"tuning.json": "{}"}, math.inf),
    ],
)
def test_how_many_runs_there_will_be(files: dict[str, str], runs: float, tmp_path: Path) -> None:
    (tmp_path / "runs").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert count_expected_runs(tmp_path, []) == runs
    seen = [RunStatus("runs/a", "done"), RunStatus("tuning/a", "done")]
    assert count_expected_runs(tmp_path, seen) == runs + ("runs/sweep.yaml" in files)
