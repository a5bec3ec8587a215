"""Messages and saved files of runs that are rejected (exit 2), fail (exit 3) or are interrupted (exit 130)."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
import torch

import simdist
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.frontend.commands.cli import app
from tests.runs.resumed_runs import HEARING

Call = Callable[..., tuple[int, str]]

SCENARIO: dict[str, Any] = {
    "steps": 4,
    "workload": {"name": "teacher", "rows": 8, "columns": 6, "matrices": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "mesh": {"shards": 2},
}


@pytest.fixture
def call(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Call:
    """Call the command line in this process and in an empty folder; return its exit status and stderr."""
    monkeypatch.chdir(tmp_path)

    def called(*arguments: Any) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            app([str(argument) for argument in arguments], prog_name="simdist")
        return int(ended.value.code or 0), capsys.readouterr().err

    return called


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    file = tmp_path / "scenario.yaml"
    file.write_text(dump_yaml(SCENARIO))
    return file


def expect(answer: tuple[int, str], status: int, *fragments: str) -> None:
    got, message = answer
    assert got == status, message
    assert message.startswith("Error: "), message
    assert "Traceback" not in message
    for fragment in fragments:
        assert fragment in message, message


def contents(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


# -- refused: nothing has been run, nothing is left -------------------------------------------------------------------


@pytest.mark.slow
def test_out_path_with_unrelated_files_is_rejected_and_unchanged(call: Call, scenario: Path, tmp_path: Path) -> None:
    theirs = tmp_path / "thesis"
    theirs.mkdir()
    (theirs / "thesis.tex").write_text("precious")
    before = contents(theirs)
    for command in (["run"], ["sweep", "--over=seed=0,1"]):
        answer = call(*command, scenario, "--quiet", "--out", theirs)
        expect(answer, 2, "--out: got", "thesis", "simdist made", "another --out")
        answer = call(*command, scenario, "--quiet", "--out", theirs / "thesis.tex")
        expect(answer, 2, "--out: got", "thesis.tex", "is a file")
        answer = call(*command, scenario, "--quiet", "--out", theirs / "thesis.tex" / "run")
        expect(answer, 2, "--out: got", "cannot be used")
    assert contents(theirs) == before


@pytest.mark.slow
def test_runs_are_never_overwritten(call: Call, scenario: Path, tmp_path: Path) -> None:
    assert call("run", scenario, "--quiet", "--out", tmp_path / "run") == (0, "")
    before = contents(tmp_path / "run")
    expect(call("run", scenario, "--quiet", "--out", tmp_path / "run"), 2, "already holds a run", "new folder")
    assert contents(tmp_path / "run") == before
    # without --out the next free number is taken
    for _ in range(3):
        assert call("run", scenario, "--quiet") == (0, "")
    assert sorted(folder.name for folder in (tmp_path / "runs").iterdir()) == ["run", "run-2", "run-3"]


@pytest.mark.slow
def test_unreachable_ray_address_is_rejected(call: Call, scenario: Path) -> None:
    with socket.socket() as busy:  # bound but not listening: connections are refused
        busy.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        answer = call("run", scenario, "--engine=ray", f"--ray-address={address}", "--quiet")
    expect(answer, 2, f"--ray-address: got '{address}'", "not respond", "ray start --head")


def test_api_reports_a_ray_address_without_the_ray_engine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = simdist.run(simdist.Scenario.from_dict(SCENARIO), tmp_path / "run", progress=False, ray_address="local")
    assert run.summary["engine"] == "inline"
    assert "ray_address" in capsys.readouterr().err


def test_scenario_file_exception_is_reported_with_its_line(call: Call, tmp_path: Path) -> None:
    file = tmp_path / "bad.py"
    file.write_text("from pathlib import Path\n\n\ndef scenario():\n    return Path('/no/such/file').read_text()\n")
    expect(call("run", file), 2, f"{file}, line 5: got FileNotFoundError", "/no/such/file", "expected")
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_cuda_device_is_rejected_if_unavailable(
    call: Call, scenario: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    expect(call("run", scenario, "--set=engine.device=cuda"), 2, "engine.device: got 'cuda'", "expected 'cpu'")
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_disconnected_network_is_rejected(call: Call, scenario: Path, tmp_path: Path) -> None:
    link = {"bandwidth": "1Gbit/s", "latency": "1ms"}
    graph: dict[str, Any] = {
        "nodes": [{"id": name} for name in ("worker0", "worker1", "a", "b")],
        "edges": [{"source": "worker0", "target": "a", **link}, {"source": "worker1", "target": "b", **link}],
    }
    file = tmp_path / "apart.json"
    file.write_text(json.dumps(graph))
    on_file = ["--set=network.topology=file", f"--set=network.path={file}"]
    expect(call("run", scenario, *on_file), 2, "worker0", "worker1")
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("changes", "fragment"),
    [
        (["compute.speeds.9=0.5"], "compute.speeds: got worker 9"),
        (["optimizer.name=orth_dion", "optimizer.lr=0.1", "optimizer.rank=7"], "rank"),
        (["wire.grads=int3"], "wire.grads: got unknown codec 'int3'"),
    ],
)
def test_invalid_settings_leave_no_run_folder(
    call: Call, scenario: Path, tmp_path: Path, changes: list[str], fragment: str
) -> None:
    expect(call("run", scenario, *[f"--set={change}" for change in changes]), 2, fragment, "expected")
    assert not (tmp_path / "runs").exists()


# -- failed: exit 3, what has been done is kept -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["every_step", "async_server"])
def test_non_finite_loss_stops_the_run_and_saves_results(
    call: Call, scenario: Path, tmp_path: Path, schedule: str
) -> None:
    changes = ["--set=optimizer.lr=1e20", f"--set=schedule.name={schedule}", "--set=evaluation.every=0"]
    mesh = ["--set=mesh.replicas=3", "--set=mesh.shards=1"] if schedule == "async_server" else []
    answer = call("run", scenario, *changes, *mesh, "--quiet", "--out", tmp_path / "run")
    steps = pq.read_table(tmp_path / "run" / "steps.parquet").to_pylist()
    last = steps[-1]["step"]
    kept = f"step {last} are saved in {tmp_path / 'run'}"
    expect(answer, 3, "_loss is ", f"at step {last} ", "'sgd' (lr 1e+20)", kept)
    assert 1 < last <= 4
    assert [row["step"] for row in steps] == list(range(1, last + 1))
    assert steps[0]["train_loss"] is not None
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "diverged"
    assert summary["steps"] == last
    ledger = pq.read_table(tmp_path / "run" / "ledger.parquet").to_pylist()
    assert summary["sent_bytes_total"] == sum(row["sent_bytes_total"] for row in ledger) > 0
    for name in ("scenario.yaml", "environment.json", "diagnostics.parquet", "trace.json"):
        assert (tmp_path / "run" / name).is_file()


# -- interrupted: exit 130 --------------------------------------------------------------------------------------------

#: leaves a mark when step 5 has been reached, wherever the workers are
MARKING = """
from pathlib import Path
from simdist import Scenario
from simdist.optimizers import SGD
from simdist._src.runs.scenario import MeshSettings
from simdist._src.models.synthetic_regression import Teacher, TeacherTask


class Marking(Teacher):
    name: str = "marking"
    mark: str

    def build(self, seed, dtype, device):
        return MarkingTask(self, seed, dtype, device)


class MarkingTask(TeacherTask):
    def batch(self, worker, step):
        if step == 5:
            Path(self.settings.mark).touch()
        return super().batch(worker, step)


def scenario():
    return Scenario(
        steps=1_000_000, workload=Marking(mark="{mark}"), optimizer=SGD(lr=1e-9), mesh=MeshSettings(replicas=4)
    )
"""


def descendants(mark: str) -> list[str]:
    """Return the commands of all processes that inherited an environment variable with this value."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            alive = (folder / "stat").read_text().rpartition(") ")[2][0] not in "ZX"
            if alive and mark.encode() in (folder / "environ").read_bytes():
                found.append((folder / "cmdline").read_text().replace("\0", " ")[:80])
        except OSError:
            continue  # ended in the meantime, or another user's
    return found


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="looks for processes in /proc")
@pytest.mark.parametrize(
    ("engine", "schedule"),
    [
        ("inline", "every_step"),
        *(
            pytest.param(*one, marks=pytest.mark.slow)
            for one in (("inline", "async_server"), ("ray", "every_step"), ("ray", "async_server"))
        ),
    ],
)
def test_ctrl_c_saves_results_and_leaves_no_processes(tmp_path: Path, engine: str, schedule: str) -> None:
    reached, mark = tmp_path / "reached", uuid.uuid4().hex
    (tmp_path / "endless.py").write_text(MARKING.replace("{mark}", str(reached)))
    # a shell starts background jobs with SIGINT ignored, which children inherit: also under such a pytest it must work
    begin = f"{HEARING}from simdist._src.frontend.commands.cli import main; main()"
    command = [sys.executable, "-c", begin, "run", "endless.py", "--out", "run"]
    options = [f"--engine={engine}", f"--set=schedule.name={schedule}"]
    environment = {**os.environ, "SIMDIST_TEST_MARK": mark}
    with subprocess.Popen(
        [*command, *options],
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            deadline = time.monotonic() + 200
            while not reached.exists():
                assert process.poll() is None, process.communicate()
                assert time.monotonic() < deadline
                time.sleep(0.1)
            time.sleep(0.5)  # until the rows of the steps before have come back from the actors
            running = descendants(mark)
            os.killpg(process.pid, signal.SIGINT)  # as a terminal does: the whole group
            _, errors = process.communicate(timeout=200)
        finally:
            if process.poll() is None:
                process.kill()
    assert process.returncode == 130, errors
    assert "Traceback" not in errors
    assert "Interrupted; results" in errors
    assert any("raylet" in command for command in running) == (engine == "ray")

    steps = pq.read_table(tmp_path / "run" / "steps.parquet").to_pylist()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "interrupted"
    assert len(steps) >= 3
    assert [row["step"] for row in steps] == list(range(1, summary["steps"] + 1))

    deadline = time.monotonic() + 200
    while descendants(mark) and time.monotonic() < deadline:
        time.sleep(0.2)
    assert descendants(mark) == []
