"""What is saved, and how a run resumes, after lost workers, errors, signals or a full disk."""

from __future__ import annotations

import errno
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from simdist._src.base.errors import WorkersLost
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.engines.engine import Engine, LocalEngine
from simdist._src.engines.lockstep import StepOutcome
from simdist._src.runs import builders, job_host
from simdist._src.runs.event.record import EventRecord
from simdist._src.runs.lockstep import record
from simdist._src.runs.storage import atomic, checkpoints, recorder
from tests.engines.test_checkpoint_state import scenario
from tests.runs.resumed_runs import HEARING, Call, call, copy_of, same_run, settings, summary, whole

__all__ = ["call", "copy_of", "whole"]  # fixtures


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["async_server", "gossip"])
def test_async_run_restarts_from_the_last_checkpoint_after_worker_loss(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, schedule: str
) -> None:
    file = tmp_path / "scenario.yaml"
    data = scenario(steps=6, mesh={"replicas": 3, "shards": 1}, schedule={"name": schedule}, checkpoint={"every": 2})
    file.write_text(dump_yaml(data.to_dict()))
    assert call("run", file, "--quiet", "--out", "whole")[0] == 0
    turn, lost = EventRecord.advance, [5]

    def losing(self: Any, may_begin: Any) -> bool:
        if lost and self.step == lost[-1]:
            raise WorkersLost(f"worker 1 is gone after step {lost.pop()}")
        return turn(self, may_begin)

    monkeypatch.setattr(EventRecord, "advance", losing)
    status, _, news = call("run", file, "--quiet", "--out", "lost")
    assert status == 0
    assert re.search(r"worker 1 is gone after step 5\. Restarting .*1 of 3", news)
    assert "resuming after step 4" in news
    assert summary(tmp_path / "lost")["recoveries"][0]["after_step"] == 5
    same_run(tmp_path / "whole", tmp_path / "lost")


# -- lost workers, failures, full disks, interruptions ----------------------------------------------------------------


class Frail(LocalEngine):
    """An engine that loses its workers just before some steps, once each."""

    losses: ClassVar[set[int]] = set()

    def steps(self, first: int, last: int, may_begin: Any = lambda step: True) -> Iterator[StepOutcome]:
        for outcome in super().steps(first, last, may_begin):
            if outcome.step in Frail.losses:
                Frail.losses.remove(outcome.step)
                raise WorkersLost(f"worker 0 is gone in step {outcome.step}")
            yield outcome


@pytest.fixture
def frail(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    build = builders.build_engine

    def fragile(*args: Any) -> Engine:
        engine = build(*args)
        engine.__class__ = Frail
        return engine

    monkeypatch.setattr(job_host, "build_engine", fragile)
    Frail.losses = set()
    return Frail.losses


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("lost", [{1}, {3}, {3, 4, 7}])
def test_recovery_from_worker_loss_equals_an_uninterrupted_run(
    call: Call, whole: Path, frail: set[int], lost: set[int]
) -> None:
    frail |= lost
    status, _, news = call("run", whole.with_name("scenario.yaml"), "--quiet", "--out", "lost")
    assert status == 0
    same_run(whole, whole.with_name("lost"))
    recoveries = summary(whole.with_name("lost"))["recoveries"]
    assert [one["after_step"] for one in recoveries] == [step - 1 for step in sorted(lost)]
    assert len(re.findall(r"Restarting .*checkpoint", news)) == len(lost)


@pytest.mark.slow
def test_restarts_from_one_checkpoint_are_limited_by_engine_retries(
    call: Call, whole: Path, frail: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("simdist._src.runs.driver.DEFAULT_RETRIES", 1)
    frail |= {1, 3, 5, 6}
    status, _, news = call("run", whole.with_name("scenario.yaml"), "--quiet", "--out", "lost")
    assert status == 3
    assert re.search(r"worker 0 is gone in step 6 .*1 restarts.*engine\.retries", news)
    assert "resumes after step 4" in news
    frail.clear()
    assert call("resume", whole.with_name("lost"), "--quiet")[0] == 0
    same_run(whole, whole.with_name("lost"))


@pytest.mark.slow
def test_failed_step_leaves_a_resumable_checkpoint(call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    block = record.LockstepRecord

    def failing(self: Any, outcome: StepOutcome) -> None:
        if outcome.step == 6:
            raise MemoryError("no more")
        add(self, outcome)

    add = block.add
    with monkeypatch.context() as patch:
        # between the engine and the record: the engine is a step ahead, so nothing can be saved
        patch.setattr(block, "add", failing)
        status, _, news = call("run", whole.with_name("scenario.yaml"), "--quiet", "--out", "failed")
    assert status == 3
    assert "resumes after step 4" in news

    step = LocalEngine.steps

    def failing_steps(self: Any, first: int, last: int, may_begin: Any) -> Iterator[StepOutcome]:
        for outcome in step(self, first, last, may_begin):
            yield outcome
            if outcome.step == 5:
                raise MemoryError("no more")

    with monkeypatch.context() as patch:
        patch.setattr(LocalEngine, "steps", failing_steps)
        status, _, news = call("resume", whole.with_name("failed"), "--quiet")
    assert status == 3
    assert "resumes after step 5" in news
    assert call("resume", whole.with_name("failed"), "--quiet")[0] == 0
    same_run(whole, whole.with_name("failed"))


@pytest.mark.slow
def test_full_disk_is_reported_and_keeps_the_last_checkpoint(
    call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = atomic.write_whole

    def full(path: Path, data: bytes) -> None:
        if "00000004" in str(path.parent):
            path.write_bytes(data[:10])
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        write(path, data)

    with monkeypatch.context() as patch:
        patch.setattr(checkpoints, "write_whole", full)
        status, _, news = call("run", whole.with_name("scenario.yaml"), "--quiet", "--out", "full")
    folder = whole.with_name("full")
    assert status == 3
    assert "the disk is full" in news
    assert re.search(r"checkpoint .*step 4 .*not written", news)
    assert "resumes after step 2" in news
    assert [path.name for path in (folder / "checkpoints").iterdir()] == ["step-00000002"]
    assert call("resume", folder, "--quiet")[0] == 0
    same_run(whole, folder)


@pytest.mark.slow
def test_full_disk_while_writing_results_keeps_the_last_checkpoint(
    call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(recorder, "write_steps", full)
        status, _, news = call("run", whole.with_name("scenario.yaml"), "--quiet", "--out", "full")
    assert status == 3
    assert "the disk is full" in news
    assert "could not be written" in news
    assert "resumes after step 6" in news
    assert "Traceback" not in news
    assert call("resume", whole.with_name("full"), "--quiet")[0] == 0
    same_run(whole, whole.with_name("full"))


@pytest.mark.slow
@pytest.mark.cover(ids=["SIGTERM"])
@pytest.mark.parametrize(
    "name", ["SIGHUP", *(pytest.param(name, marks=pytest.mark.slow) for name in ("SIGINT", "SIGTERM"))]
)
def test_a_signal_finishes_the_step_and_saves(tmp_path: Path, name: str) -> None:
    file = tmp_path / "long.yaml"
    file.write_text(dump_yaml({**settings(), "steps": 100_000, "checkpoint": {"every_seconds": 0.5}}))
    begin = f"{HEARING}from simdist._src.frontend.commands.cli import main; main()"
    command = [sys.executable, "-c", begin, "run", str(file), "--out", "stopped", "--quiet"]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        deadline = time.monotonic() + 200
        while not list((tmp_path / "stopped").glob("checkpoints/step-*")):
            assert time.monotonic() < deadline
            assert process.poll() is None
            time.sleep(0.1)
        # past the checkpoint that the clock asked for
        time.sleep(0.2)
        process.send_signal(getattr(signal, name))
        _, news = process.communicate(timeout=200)
    assert process.returncode == 130, news
    stopped = summary(tmp_path / "stopped")
    assert stopped["status"] == "interrupted"
    assert f"{name}: finishing" in news
    assert re.search(rf"`simdist resume stopped` .*step {stopped['steps']}\b", news.replace("\n", " "))
    last = max((tmp_path / "stopped" / "checkpoints").iterdir())
    assert last.name == f"step-{stopped['steps']:08d}"
