"""Shared helpers for resume tests: a small checkpointed run, truncated copies of it, and run comparison."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.frontend.commands.cli import app
from simdist._src.reports.compare import target_stops
from simdist._src.reports.figures.comparison import draw_all
from simdist._src.reports.page import html_report as reports
from simdist._src.reports.simulation import required_bandwidth
from tests.engines.test_checkpoint_state import scenario

STEPS = 7
#: columns of the tables that a repetition need not have
WALL = {"wall_seconds"}

#: what a child begins with: background jobs of shells, and those of nohup, ignore signals, and children inherit that
HEARING = (
    "import os, signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
    "signal.signal(signal.SIGHUP, signal.SIG_DFL); "
)

Call = Callable[..., tuple[int, str, str]]


def keep_figures(monkeypatch: pytest.MonkeyPatch, pattern: str) -> None:
    """Let reports write only the figures whose names match, and offer few targets."""
    monkeypatch.setattr(reports, "draw_all", lambda *args: [x for x in draw_all(*args) if fnmatch(x.name, pattern)])
    monkeypatch.setattr(target_stops, "MAX_GRID_STOPS", 2)


def report_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip slow parts of reports that other tests cover: figures, most targets and the fine bandwidth search."""
    monkeypatch.setattr(reports, "draw_all", lambda *anything: [])
    monkeypatch.setattr(target_stops, "MAX_GRID_STOPS", 2)
    monkeypatch.setattr(required_bandwidth, "BANDWIDTH_GRID", (1e6, 1e9))
    monkeypatch.setattr(required_bandwidth, "SEARCH_TOLERANCE", 1e4)


@pytest.fixture
def call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Call:
    """Call the command line in this process and in an empty folder; return its exit status, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    report_quickly(monkeypatch)

    def called(*arguments: Any) -> tuple[int, str, str]:
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            app([str(argument) for argument in arguments], prog_name="simdist")
        printed = capsys.readouterr()
        return int(ended.value.code or 0), printed.out, printed.err

    return called


def settings(**changes: Any) -> dict[str, Any]:
    data = scenario(steps=STEPS, checkpoint={"every": 2, "keep": 9}, evaluation={"every": 3}, **changes).to_dict()
    return {**data, "overlap": {"policy": "fsdp"}, "optimizer": {"name": "orth_dion", "lr": 0.05, "rank": 2}}


def prepared(tmp_path: Path, **changes: Any) -> Path:
    file = tmp_path / "scenario.yaml"
    file.write_text(dump_yaml(settings(**changes)))
    return file


_made: dict[str, Path] = {}


@pytest.fixture
def copy_of(call: Call, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """Return a function that copies a command's output for the prepared scenario; each command runs only once."""

    def copied(name: str, command: str, *options: str) -> Path:
        file = prepared(tmp_path)
        if name not in _made:
            folder = tmp_path_factory.mktemp("made") / name
            assert call(command, file, "--quiet", "--out", folder, *options)[0] == 0
            _made[name] = folder
        return Path(shutil.copytree(_made[name], tmp_path / name))

    return copied


@pytest.fixture
def whole(copy_of: Callable[..., Path]) -> Path:
    """A finished run with checkpoints after steps 2, 4 and 6."""
    return copy_of("whole", "run")


def cut(whole: Path, name: str, after: int) -> Path:
    """Return a copy of a run as if its process had been killed just after a checkpoint."""
    folder = whole.with_name(name)
    shutil.copytree(whole, folder)
    for path in (folder / "checkpoints").iterdir():
        if int(path.name.rpartition("-")[2]) > after:
            shutil.rmtree(path)
    for written in ("summary.json", "steps.parquet", "ledger.parquet", "diagnostics.parquet", "program.json"):
        (folder / written).unlink(missing_ok=True)
    return folder


def summary(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "summary.json").read_text())
    return found


def rows(folder: Path, name: str) -> list[dict[str, Any]]:
    table = pq.read_table(folder / name).to_pylist()
    return [{key: value for key, value in row.items() if key not in WALL} for row in table]


def same_run(one: Path, other: Path) -> None:
    for name in ("steps.parquet", "ledger.parquet", "diagnostics.parquet"):
        assert rows(one, name) == rows(other, name), name
    assert (one / "program.json").exists() == (other / "program.json").exists()
    # A run of a sweep has no trace, so pass it first.
    for name in ("scenario.yaml", *(name for name in ("trace.json", "program.json") if (one / name).exists())):
        assert (one / name).read_bytes() == (other / name).read_bytes(), name
    measured = ("wall_seconds", "wall_throughput", "peak_rss_bytes", "recoveries", "error")
    first, second = ({k: v for k, v in summary(folder).items() if k not in measured} for folder in (one, other))
    assert first == second
