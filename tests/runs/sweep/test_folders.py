"""Sweep and plan folders: existing results are never lost or mistaken for those of another point."""

from __future__ import annotations

import errno
import json
import re
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.frontend.commands import plan_command
from simdist._src.runs import runner as running
from simdist._src.runs.retime import runner as retiming
from simdist._src.runs.storage.output_folder import detect_folder_kind, lock_folder
from simdist._src.runs.storage.schemas import hash_scenario
from tests.runs.resumed_runs import Call, call, copy_of, cut, prepared, same_run, summary
from tests.runs.test_resume_validation import contents

__all__ = ["call", "copy_of"]  # fixtures

OVER = "--over=seed=0,1"


@pytest.fixture
def swept(copy_of: Callable[..., Path]) -> Path:
    """A finished sweep of two points."""
    return copy_of("swept", "sweep", OVER)


def unfinished(swept: Path, point: str = "seed=0") -> Path:
    """Leave a point as it is when the process is killed after step 4."""
    folder = cut(swept / point, "copy", 4)
    shutil.rmtree(swept / point)
    return folder.rename(swept / point)


def refused(call: Call, folder: Path, *command: Any) -> str:
    """Call a command that must change nothing, and return its message."""
    before = contents(folder)
    status, _, news = call(*command, "--out", folder)
    assert status == 2, news
    assert contents(folder) == before
    return news


@pytest.mark.slow
def test_plan_and_sweep_reject_each_others_folders(call: Call, swept: Path, tmp_path: Path) -> None:
    scenario = tmp_path / "scenario.yaml"
    assert "already holds a sweep" in refused(call, swept, "plan", scenario, OVER)
    assert call("plan", scenario, OVER, "--out", "planned")[0] == 0
    assert "already holds a plan" in refused(call, tmp_path / "planned", "sweep", scenario, OVER)
    # a planned point within a sweep's folder is none of its own
    shutil.rmtree(swept / "seed=1")
    shutil.copytree(tmp_path / "planned" / "seed=1", swept / "seed=1")
    assert re.search(r"seed=1'.* a plan;", refused(call, swept, "sweep", scenario, OVER))


@pytest.mark.cover(ids=["checkpoint"])
@pytest.mark.parametrize("how", [["--set=checkpoint.every=1"], ["--set=engine={name: ray, actors: 1}"]], ids=str)
@pytest.mark.slow
def test_unfinished_point_resumes_with_other_execution_settings(
    call: Call, swept: Path, tmp_path: Path, how: list[str]
) -> None:
    shutil.copytree(swept / "seed=0", tmp_path / "whole")
    folder = unfinished(swept)
    (folder / "notes.txt").write_text("mine")
    status, out, news = call("sweep", tmp_path / "scenario.yaml", "--quiet", OVER, "--out", swept, *how)
    assert status == 0, news
    assert "resuming after step 4" in news
    assert "seed=1: already finished" in out
    assert summary(folder)["params_sha256"] == summary(tmp_path / "whole")["params_sha256"]
    assert (folder / "notes.txt").read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [[], ["--parallel=2"]], ids=["one by one", "side by side"])
def test_conflicting_point_folders_are_rejected_before_running(
    call: Call, swept: Path, tmp_path: Path, parallel: list[str]
) -> None:
    sweep = ("sweep", tmp_path / "scenario.yaml", "--over=seed=0,1,2", *parallel)
    other = refused(call, swept, *sweep, "--set=optimizer.lr=0.5")
    assert re.search(r"seed=0'.* finished run .*\(optimizer\.lr 0\.05, now 0\.5\)", other)
    unfinished(swept)
    assert re.search(
        r"seed=0'.* unfinished run .*optimizer\.lr", refused(call, swept, *sweep, "--set=optimizer.lr=0.5")
    )
    shutil.rmtree(swept / "seed=0")
    (swept / "seed=0").mkdir()
    (swept / "seed=0" / "notes.txt").write_text("precious")
    assert re.search(r"seed=0'.*did not create", refused(call, swept, *sweep))


@pytest.mark.slow
def test_symlinked_point_is_rejected_unless_finished(call: Call, swept: Path, tmp_path: Path) -> None:
    """A finished one is taken; an unfinished or empty folder elsewhere may be somebody's."""
    sweep = ("sweep", tmp_path / "scenario.yaml", "--quiet", OVER)
    elsewhere = (swept / "seed=0").rename(tmp_path / "elsewhere")
    (swept / "seed=0").symlink_to(elsewhere)
    assert call(*sweep, "--out", swept)[0] == 0
    (elsewhere / "summary.json").unlink()
    assert re.search(r"seed=0'.*symlink.*elsewhere'", refused(call, swept, *sweep))
    shutil.rmtree(elsewhere)
    elsewhere.mkdir()
    assert re.search(r"seed=0'.*symlink.*elsewhere'", refused(call, swept, *sweep))


@pytest.mark.slow
def test_runs_saved_without_a_label_can_be_skipped_resumed_and_retimed(call: Call, swept: Path, tmp_path: Path) -> None:
    """``label`` came later than runs that people have; one that is given now makes no other run of them either."""
    unfinished(swept, "seed=1")
    for run in (swept / "seed=0", swept / "seed=1"):
        data = parse_yaml((run / "scenario.yaml").read_text(), "a test")
        del data["label"]
        (run / "scenario.yaml").write_text(dump_yaml(data))
        environment = json.loads((run / "environment.json").read_text())
        (run / "environment.json").write_text(json.dumps({**environment, "scenario_sha256": hash_scenario(data)}))
    assert call("retime", swept / "seed=0", "--set=network.latency=9ms")[0] == 0
    named = "--set=label=top-1 %"
    status, out, news = call("sweep", tmp_path / "scenario.yaml", "--quiet", OVER, "--out", swept, named)
    assert status == 0, news
    assert "seed=0: already finished" in out
    assert "resuming after step 4" in news


@pytest.mark.slow
def test_copied_point_with_an_edited_scenario_is_rejected(call: Call, swept: Path, tmp_path: Path) -> None:
    shutil.copytree(swept / "seed=0", swept / "seed=2")
    file = swept / "seed=2" / "scenario.yaml"
    file.write_text(file.read_text().replace("\nseed: 0", "\nseed: 2"))
    news = refused(call, swept, "sweep", tmp_path / "scenario.yaml", "--over=seed=0,1,2")
    assert re.search(r"seed=2'.*scenario_sha256", news)


@pytest.mark.slow
def test_run_copied_into_a_point_folder_mid_sweep_is_rejected(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = running.run

    def copied(scenario: Any, *, out: Path, **settings: Any) -> Path:
        folder = real(scenario, out=out, **settings)
        shutil.copytree(folder, out.with_name("seed=1"))
        return folder

    monkeypatch.setattr(running, "run", copied)
    status, _, news = call("sweep", prepared(tmp_path), "--quiet", OVER, "--out", "swept")
    assert status == 3
    assert re.search(r"seed=1'.*\(seed 0, now 1\)", news)


@pytest.mark.slow
def test_sweep_fails_without_writing_if_its_folder_is_moved(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = running.run

    def moved(scenario: Any, *, out: Path, **settings: Any) -> Path:
        folder = real(scenario, out=out, **settings)
        (tmp_path / "swept").rename(tmp_path / "elsewhere")
        (tmp_path / "swept").mkdir()
        return folder

    monkeypatch.setattr(running, "run", moved)
    status, _, news = call("sweep", prepared(tmp_path), "--quiet", OVER, "--out", "swept")
    assert (status, "swept was moved" in news) == (3, True)
    assert not list((tmp_path / "swept").iterdir())
    monkeypatch.undo()
    monkeypatch.chdir(tmp_path)
    assert "seed=0: already finished" in call("sweep", prepared(tmp_path), "--quiet", OVER, "--out", "elsewhere")[1]


@pytest.mark.slow
def test_retime_waits_for_the_folder_lock_until_the_timeout(
    call: Call, swept: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = swept / "seed=0"
    (run / "retimed").mkdir()
    command = ("retime", run, "--set=network.latency=9ms")
    with ThreadPoolExecutor() as others, lock_folder(run / "retimed"):
        later = others.submit(call, *command)
        assert not wait([later], timeout=1).done, "while another process writes there"
    assert later.result()[0] == 0
    monkeypatch.setattr(retiming, "LOCK_TIMEOUT_SECONDS", 0.0)
    with lock_folder(run / "retimed"):
        status, _, news = call(*command)
    assert (status, "another process" in news) == (2, True)


@pytest.mark.slow
def test_locked_sweep_folder_is_rejected(call: Call, swept: Path, tmp_path: Path) -> None:
    with lock_folder(swept):
        news = refused(call, swept, "sweep", tmp_path / "scenario.yaml", "--over=seed=0,1,2")
    assert re.search(r"swept'.*another process", news)


@pytest.mark.slow
def test_interrupted_multi_point_plan_resumes(call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from simdist._src.extras.planner import core
    from simdist._src.frontend.commands import plan_command

    made = []

    def interrupted(scenario: Any, simulators: Any) -> Any:
        if made:
            raise KeyboardInterrupt
        made.append(scenario)
        return core.plan(scenario, simulators)

    real = plan_command.planner
    monkeypatch.setattr(plan_command, "planner", lambda scenarios: interrupted)
    plan = ("plan", prepared(tmp_path), OVER, "--out", "planned")
    assert call(*plan)[0] == 130
    assert call("report", "planned")[0] == 0
    monkeypatch.setattr(plan_command, "planner", real)
    first = contents(tmp_path / "planned" / "seed=0")
    assert call(*plan)[0] == 0
    assert contents(tmp_path / "planned" / "seed=0") == first
    assert detect_folder_kind(tmp_path / "planned" / "seed=1") == "plan"
    assert re.search(r"seed=0'.*point's plan", refused(call, tmp_path / "planned", *plan[:-2], "--set=steps=3"))


@pytest.mark.slow
def test_full_disk_during_plan_raises_an_input_error(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    scenario = prepared(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(plan_command, "write_plan", full)
        status, _, news = call("plan", scenario, OVER, "--out", "planned")
    assert status == 2
    assert re.search(r"--out: .*No space left.*writable", news)
    assert call("plan", scenario, OVER, "--out", "planned")[0] == 0


@pytest.mark.slow
def test_interrupted_retime_does_not_block_later_commands(
    call: Call, swept: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from simdist._src.runs.retime import runner as retiming

    run, over = swept / "seed=0", "--over=network.bandwidth=1Mbit/s,2Mbit/s"

    killed: list[Path] = []

    def interrupted(path: Path, _: Any) -> None:
        shutil.copytree(path.parent, run / "as kill -9 leaves it")
        killed.append(run / "retimed" / path.parent.name)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(retiming, "write_json", interrupted)
        assert call("retime", run, over)[0] == 130
    (run / "as kill -9 leaves it").rename(killed[0])
    (killed[0] / "steps.parquet").write_bytes(b"half")
    assert call("report", run)[0] == 0
    assert call("retime", run, over)[0] == 0
    assert sorted(path.name for path in (run / "retimed").iterdir()) == ["bandwidth=1Mbit-s", "bandwidth=2Mbit-s"]
    # and nothing but re-timings is written to or replaced
    assert re.search(r"--out: .*swept'.*other files", refused(call, swept, "retime", run, over))


@pytest.mark.slow
def test_resumed_point_equals_an_uninterrupted_run(call: Call, swept: Path, tmp_path: Path) -> None:
    shutil.copytree(swept / "seed=1", tmp_path / "whole")
    folder = unfinished(swept, "seed=1")
    assert call("sweep", tmp_path / "scenario.yaml", "--quiet", OVER, "--out", swept)[0] == 0
    same_run(tmp_path / "whole", folder)
