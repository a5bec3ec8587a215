"""A parallel sweep produces the same results as a sequential one."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from simdist._src.base.files.remote import list_local_files
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.extras.studies.early_stopping import DivergenceStopper
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.resume import resume_locked
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.sweep.parallel import make_parallel_launcher
from simdist._src.runs.sweep.runner import expand_sweep, run_or_resume_point
from simdist.ray.cluster import keep_connected

Call = Callable[..., tuple[int, str, str]]

#: what may differ between two runs of a scenario
OWN = ("wall_seconds", "wall_throughput", "peak_rss_bytes")
SCENARIO: dict[str, Any] = {
    "name": "mine",
    "steps": 3,
    "workload": {"name": "teacher", "rows": 6, "columns": 5},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
    "diagnostics": {"every": 1},
}


@pytest.fixture
def call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Call]:
    """Call the command line in this process; return its exit status, stdout and stderr."""
    monkeypatch.setenv("COLUMNS", "200")
    (tmp_path / "scenario.yaml").write_text(dump_yaml(SCENARIO))

    def called(*arguments: str) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as ended:
            app(["sweep", str(tmp_path / "scenario.yaml"), "--quiet", *arguments], prog_name="simdist")
        written = capsys.readouterr()
        return int(ended.value.code or 0), written.out, written.err

    yield called
    import ray

    assert not ray.is_initialized(), "a sweep disconnects from Ray when it ends"


def summary(run: Path) -> dict[str, Any]:
    found = json.loads((run / "summary.json").read_text())
    return {key: value for key, value in found.items() if key not in OWN}


@pytest.mark.slow
def test_a_sweep_side_by_side_ends_up_as_one_after_the_other(call: Call, tmp_path: Path) -> None:
    """Here the results land at a URL, too; one point fails, one that cannot even begin leaves nothing."""
    over = ["--over", "optimizer.lr=0.02,1e30", "--over", "workload.columns=5,1"]
    serial, there, again = tmp_path / "serial", tmp_path / "there", tmp_path / "again"
    status, _, before = call(*over, "--out", str(serial))
    assert (status, before.count("\n")) == (3, 4), before
    assert "lr=0.02,columns=1; lr=1e+30,columns=1: " in before, "equal errors share a line"
    status, printed, errors = call(*over, "--out", f"file://{there}", "--parallel", "2")
    assert status == 3
    assert errors.replace(f"file://{there}", str(serial)) == before
    assert f"Sweep folder: file://{there}" in printed
    assert "/4] lr=0.02,columns=5: done, val loss " in printed
    assert sorted(list_local_files(there)) == sorted(list_local_files(serial))
    finished = there / "lr=0.02,columns=5"
    for mine in sorted(path.parent for path in there.glob("*/summary.json")):
        twin = serial / mine.name
        assert summary(mine) == summary(twin)
        assert (mine / "ledger.parquet").read_bytes() == (twin / "ledger.parquet").read_bytes()
        assert (mine / "scenario.yaml").read_text() == (twin / "scenario.yaml").read_text()
        command = json.loads((mine / "environment.json").read_text())["command"]
        assert command == json.loads((twin / "environment.json").read_text())["command"], "what the user called"
    changed = finished.stat().st_mtime_ns
    status, printed, _ = call("--over", "optimizer.lr=0.02", "--over", "workload.columns=5", "--out", f"file://{there}")
    assert status == 0
    assert "[1/1] lr=0.02,columns=5: already finished" in printed
    assert finished.stat().st_mtime_ns == changed
    assert not again.exists()


@pytest.mark.slow
def test_an_unfinished_point_goes_on_where_it_was_left(tmp_path: Path) -> None:
    """On this machine as on a cluster, where what there is travels."""
    with keep_connected(None, 1):
        for address in (None, "auto"):
            goes_on_where_it_was_left(address, tmp_path / str(address))


def goes_on_where_it_was_left(address: str | None, tmp_path: Path) -> None:
    base = Scenario.from_dict({**SCENARIO, "checkpoint": {"every": 1, "keep": 9}})
    (point,) = expand_sweep(Sweep(base=base, over={"seed": [0]}))
    folder = run(point.scenario, out=tmp_path / point.name, progress=False)
    whole, before = summary(folder), seconds(folder)
    (folder / "summary.json").unlink()  # as if it had been killed after its second step
    shutil.rmtree(folder / "checkpoints" / "step-00000003")
    run_point = partial(run_or_resume_point, run=run, go_on=resume_locked, rule=DivergenceStopper)
    carry_out = make_parallel_launcher(run_point, None, address)
    assert list(carry_out([point], tmp_path, SweepObserver())) == [(point, "")]
    assert summary(folder) == whole
    assert [now == then for now, then in zip(seconds(folder), before, strict=True)] == [True, True, False]
    assert [path.name for path in tmp_path.iterdir()] == [point.name]


def seconds(run: Path) -> list[float]:
    """Return the wall time of each step, by which one can tell when it was done."""
    found: list[float] = pq.read_table(run / "steps.parquet")["wall_seconds"].to_pylist()
    return found


@pytest.mark.slow
@pytest.mark.cover(0)
def test_points_that_bring_actors_of_their_own_run_side_by_side(call: Call, tmp_path: Path) -> None:
    over = ["--over", "engine.name=inline,ray", "--over", "seed=0,1", "--set", "checkpoint.every=2"]
    status, printed, errors = call(*over, "--out", str(tmp_path / "out"), "--parallel", "2")
    assert status == 0, errors
    assert printed.count(": done") == 4
    for seed in (0, 1):
        inline, ray = (summary(tmp_path / "out" / f"engine={name},seed={seed}") for name in ("inline", "ray"))
        assert inline.pop("engine") == "inline"
        assert ray.pop("engine") == "ray"
        assert inline == ray
        names = [set(list_local_files(tmp_path / "out" / f"engine={name},seed={seed}")) for name in ("inline", "ray")]
        assert {name for name in names[0] ^ names[1] if not name.endswith(".pt")} == set()


@pytest.mark.slow
@pytest.mark.parametrize("value", ["0", "-1", "many"])
def test_a_number_of_points_below_one_is_refused(call: Call, value: str) -> None:
    status, _, message = call("--over=seed=0", f"--parallel={value}")
    assert status == 2
    assert "--parallel" in message


def test_a_cluster_that_does_not_answer_is_refused_before_anything_is_written(call: Call, tmp_path: Path) -> None:
    out = tmp_path / "out"
    with socket.socket() as closed:  # bound but not listening: connections are refused
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        status, _, message = call("--over=seed=0", "--out", str(out), "--ray-address", address)
    assert status == 2
    assert f"--ray-address: got '{address}'" in message
    assert "not respond" in message
    assert not out.exists()


def test_stacked_points_are_told_that_they_share_out_the_cores(call: Call, tmp_path: Path) -> None:
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.sweep.parallel import collect_parallel_warnings

    stacked, threaded = ({**SCENARIO, "engine": {"name": "stacked", **more}} for more in ({}, {"threads": 1}))
    assert collect_parallel_warnings([Scenario.from_dict(threaded), Scenario.from_dict(SCENARIO)]) == []
    (text,) = collect_parallel_warnings([Scenario.from_dict(stacked), Scenario.from_dict(threaded)])
    assert text.startswith("engine.threads: 1 point")
    assert "one core" in text
    assert "--set engine.threads=N" in text
