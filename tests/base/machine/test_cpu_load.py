"""The warning about using several torch threads on a busy machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from simdist._src.base.machine import cpu_load


@pytest.mark.parametrize(("running", "threads", "warns"), [(1, 2, False), (2, 2, True), (2, 1, False)])
def test_threads_that_will_wait_for_each_other_are_told(
    running: int,
    threads: int,
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(cpu_load, "LOADAVG_PATH", tmp_path / "loadavg")
    cpu_load.LOADAVG_PATH.write_text(f"0.20 0.18 0.12 {running}/80 11206\n")
    monkeypatch.setattr(cpu_load.os, "cpu_count", lambda: 2)
    cpu_load.warn_if_cpu_busy(threads)
    assert ("--set engine.threads=1" in capsys.readouterr().err) is warns


def test_where_nobody_tells_nobody_computes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_load, "LOADAVG_PATH", tmp_path / "none")
    assert cpu_load.count_other_runnable_threads() == 0
