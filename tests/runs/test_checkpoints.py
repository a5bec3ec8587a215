"""Corrupt checkpoints are skipped, and a resumed run ends exactly like an uninterrupted one."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.runs.runner import run
from simdist._src.runs.storage.output_folder import lock_folder
from tests.engines.test_checkpoint_state import scenario
from tests.runs.resumed_runs import STEPS, Call, call, copy_of, cut, prepared, rows, same_run, summary, whole

__all__ = ["call", "copy_of", "whole"]  # fixtures


# -- resume -----------------------------------------------------------------------------------------------------------


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 2, 6])
def test_a_killed_run_goes_on_to_the_same_folder(call: Call, whole: Path, after: int) -> None:
    folder = cut(whole, "cut", after)
    status, out, news = call("resume", folder, "--quiet")
    assert (status, out) == (0, f"Run folder: {folder}\n")
    assert (f"resuming after step {after}" in news) == (after > 0)
    same_run(whole, folder)
    again = json.loads((folder / "environment.json").read_text())["resumed"]
    assert [set(one) for one in again] == [{"versions", "git_revision", "host", "command"}]


def test_a_finished_run_is_left_alone(call: Call, whole: Path) -> None:
    before = {path: path.stat().st_mtime_ns for path in whole.rglob("*")}
    status, out, _ = call("resume", whole)
    assert status == 0
    assert re.fullmatch(rf"Already finished.*: {re.escape(str(whole))}\n", out)
    assert {path: path.stat().st_mtime_ns for path in whole.rglob("*")} == before


@pytest.mark.slow
def test_checkpoints_change_nothing_and_the_oldest_go(call: Call, whole: Path, tmp_path: Path) -> None:
    status = call(
        *("run", tmp_path / "scenario.yaml", "--quiet", "--out", "few", "--set=checkpoint.every=1"),
        "--set=checkpoint.keep=3",
    )[0]
    assert status == 0
    assert sorted(path.name for path in (tmp_path / "few" / "checkpoints").iterdir()) == [
        f"step-{step:08d}" for step in (5, 6, 7)
    ]
    assert rows(whole, "ledger.parquet") == rows(tmp_path / "few", "ledger.parquet")
    assert summary(whole)["params_sha256"] == summary(tmp_path / "few")["params_sha256"]


@pytest.mark.slow
def test_time_alone_also_saves(call: Call, tmp_path: Path) -> None:
    timed = ["--set=checkpoint.every=null", "--set=checkpoint.every_seconds=0"]
    assert call("run", prepared(tmp_path), "--quiet", "--out", "timed", *timed)[0] == 0
    # after every step but the last, which is followed by the end of the run
    assert len(list((tmp_path / "timed" / "checkpoints").iterdir())) == STEPS - 1


# -- torn, foreign, newer ---------------------------------------------------------------------------------------------


def _shorten(folder: Path) -> None:
    with (folder / "block-0.pt").open("rb+") as file:
        file.truncate(100)


def _flip(folder: Path) -> None:
    data = bytearray((folder / "program.json").read_bytes())
    data[len(data) // 2] ^= 1
    (folder / "program.json").write_bytes(data)


def _foreign_block(folder: Path) -> None:
    """Bytes that say they are right and yet hold no plain data."""
    torch.save({"workers": range(2)}, folder / "block-0.pt")
    data = (folder / "block-0.pt").read_bytes()
    files = json.loads((folder / "manifest.json").read_text())["files"]
    _edit(folder, files={**files, "block-0.pt": [len(data), hashlib.sha256(data).hexdigest()]})


def _edit(folder: Path, **changes: Any) -> None:
    manifest = json.loads((folder / "manifest.json").read_text())
    (folder / "manifest.json").write_text(json.dumps({**manifest, **changes}))


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (_shorten, r"corrupt: block-0.pt has 100 bytes"),
        (_flip, r"corrupt: program.json .*hash"),
        (lambda folder: (folder / "steps.parquet").unlink(), r"corrupt: steps.parquet .*missing"),
        (lambda folder: (folder / "manifest.json").unlink(), r"corrupt: manifest.json .*missing"),
        (lambda folder: (folder / "manifest.json").write_text("{"), r"corrupt: manifest.json .*JSONDecodeError"),
        (lambda folder: _edit(folder, clock=3), r"corrupt: manifest.json .*clock is int"),
        (_foreign_block, r"intact.*UnpicklingError"),
    ],
)
def test_a_bad_checkpoint_is_refused_and_the_previous_one_used(
    call: Call, whole: Path, damage: Callable[[Path], Any], message: str
) -> None:
    folder = cut(whole, "damaged", 6)
    damage(folder / "checkpoints" / "step-00000006")
    status, _, news = call("resume", folder, "--quiet")
    assert status == 0
    assert re.search(rf"skipping .*step-00000006: .*{message}", news.replace("\n", " ")), news
    assert "resuming after step 4" in news
    same_run(whole, folder)


def test_what_a_killed_process_was_writing_is_no_checkpoint(call: Call, whole: Path) -> None:
    folder = cut(whole, "half", 4)
    half = folder / "checkpoints" / ".step-00000006.writing"
    shutil.copytree(folder / "checkpoints" / "step-00000004", half)
    assert "resuming after step 4" in call("resume", folder, "--quiet")[2]
    same_run(whole, folder)
    assert not half.exists()


def test_another_timing_model_is_refused(call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = cut(whole, "slower", 4)
    path = folder / "checkpoints" / "step-00000004"
    clock = json.loads((path / "manifest.json").read_text())["clock"]
    _edit(path, clock={**clock, "now": clock["now"] * 1.5})
    status, _, news = call("resume", folder, "--quiet")
    assert status == 2
    assert re.search(r"step-00000004: .*simulated times.*changed", news)
    assert folder.exists()


# -- bad input --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_what_cannot_be_resumed_is_refused(call: Call, whole: Path, tmp_path: Path) -> None:
    def refused(*arguments: Any) -> str:
        status, _, news = call("resume", *arguments)
        assert status == 2
        assert "Traceback" not in news
        return news

    assert "not a run folder" in refused(tmp_path)
    folder = cut(whole, "cut", 4)
    assert re.search(r"--set: got 'seed'.*engine, checkpoint, name", refused(folder, "--set=seed=3"))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        news = refused(folder, f"--ray-address=127.0.0.1:{closed.getsockname()[1]}")
    assert re.search(r"--ray-address: .*'inline'.*--engine ray", news)
    # and it still can be
    assert call("resume", folder, "--quiet")[0] == 0


def test_two_processes_never_share_a_folder(call: Call, whole: Path) -> None:
    folder = cut(whole, "cut", 4)
    with lock_folder(folder):
        status, _, news = call("resume", folder, "--quiet")
    assert status == 2
    assert re.search(r"cut'.*another process", news)
    assert (folder / "checkpoints").exists()


@pytest.mark.slow
def test_an_irregular_run_without_checkpoints_begins_again(call: Call, tmp_path: Path) -> None:
    file = tmp_path / "scenario.yaml"
    data = scenario(steps=4, mesh={"replicas": 3, "shards": 1}, schedule={"name": "async_server"}).to_dict()
    file.write_text(dump_yaml(data))
    assert call("run", file, "--quiet", "--out", "whole")[0] == 0
    shutil.copytree(tmp_path / "whole", tmp_path / "killed")
    (tmp_path / "killed" / "summary.json").unlink()
    # from step 1, to the same bits
    assert call("resume", tmp_path / "killed", "--quiet")[0] == 0
    same_run(tmp_path / "whole", tmp_path / "killed")


@pytest.mark.slow
def test_run_without_a_checkpoint_section_of_old(tmp_path: Path) -> None:
    """Scenario files of earlier versions have none."""
    old = scenario(steps=1).to_dict()
    del old["checkpoint"]
    assert run(type(scenario()).from_dict(old), out=tmp_path / "run", progress=False).is_dir()
