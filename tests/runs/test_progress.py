"""The progress bar and the summary printed at the end of a run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from rich.console import Console

import simdist
from simdist._src.runs import builders
from simdist._src.runs.progress import Progress, _split
from simdist._src.runs.runner import run


@pytest.mark.parametrize(
    ("hidden", "said"),
    [
        (None, "compute 8us, exposed communication 1ms"),
        (0.0, "compute 8us, exposed communication 1ms"),
        (5e-10, "compute 8us, exposed communication 1ms"),
        (4e-6, "compute 8us (4us overlapped with communication), exposed communication 1ms"),
    ],
)
def test_hidden_traffic_is_told_where_there_is_some(hidden: float | None, said: str) -> None:
    kinds = {"compute": 8e-6, "exposed_comm": 1e-3, "hidden_comm": hidden}
    assert _split({f"{kind}_seconds_per_step": value for kind, value in kinds.items()}) == said


def test_a_long_name_leaves_room_for_what_is_waited_for(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    with Progress("long" * 40, 60, True, "starting Ray"):
        pass
    (line,) = capsys.readouterr().err.splitlines()
    assert "0/60 starting Ray" in line


def make_scenario(**settings: object) -> simdist.Scenario:
    workload = {"name": "teacher", "batch": 50}
    return simdist.Scenario(workload=workload, optimizer={"name": "sgd", "lr": 0.01}, mesh={"replicas": 2}, **settings)


def test_the_bar_shows_the_rate_and_the_remaining_time_without_the_first_step(tmp_path: Path) -> None:
    lines, clock = [], [1000.0]

    class Recorded(Progress):
        def show(self, row: Mapping[str, Any]) -> None:
            clock[0] += 900 if row["step"] == 1 else 80
            super().show(row)
            draw()

    def draw() -> None:
        with (console := Console(width=200)).capture() as text:
            console.print(bar._bar.get_renderable())
        lines.append(text.get().splitlines()[1:])

    with Recorded("run", 4, False) as bar:
        bar._bar.get_time = lambda: clock[0]
        run(make_scenario(steps=4), tmp_path / "run", bar)
    assert lines == [[], ["trains 1.25 examples/s, 2.67 minutes left"], ["trains 1.25 examples/s, 80s left"], []]


def test_a_notebook_shows_the_rate_on_the_same_line_until_the_end(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("rich.console._is_jupyter", lambda: True)
    with Progress("run", 9, True) as bar:
        for step in (1, 2):
            bar._bar.get_time = lambda step=step: float(step)
            bar.show({"step": step, "simulated_seconds": 1.0, "sent_bytes_total": 1})
    *_, running, stopped = capsys.readouterr().err.split("\r")
    assert running.rstrip().endswith("  trains 1 steps/s, 7s left")
    assert "\n" not in running
    assert "left" not in stopped
    assert len(stopped) > len(running)


def test_a_gpu_run_records_its_own_peak(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    peaks = [3 * 10**9, 7 * 10**9]
    monkeypatch.setattr(builders, "select_device", lambda scenario: torch.device("cpu"))
    cuda = SimpleNamespace(is_initialized=lambda: True, reset_peak_memory_stats=peaks.pop)
    monkeypatch.setattr("simdist._src.runs.driver.torch", SimpleNamespace(cuda=cuda))
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda: max(peaks))
    folder = run(make_scenario(steps=1, engine={"name": "inline", "device": "cuda"}), tmp_path / "run")
    assert simdist.load(folder).summary["peak_gpu_bytes"] == 3 * 10**9
    assert "examples/s, 3GB at the peak" in capsys.readouterr().out


def test_the_idle_time_of_a_pipeline_is_not_all_called_communication() -> None:
    kinds = {"compute": 3e-3, "exposed_comm": 1e-3, "hidden_comm": 0.0}
    assert "idle 1ms (25.0%: bubbles" in _split({f"{kind}_seconds_per_step": x for kind, x in kinds.items()}, stages=2)
