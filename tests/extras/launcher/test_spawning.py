"""A script may start its own ranks."""

from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.protocol import DeviceMemory, Outcome, ShapeReport
from tests.extras.launcher.test_scripts import SCRIPTS, sum_bytes

pytestmark = pytest.mark.usefixtures("warm_host")


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.cover(1)
@pytest.mark.parametrize(("workers", "method"), [pytest.param(2, "spawn", marks=pytest.mark.slow), (1, "fork")])
def test_spawned_processes_become_the_ranks(workers, method):
    run = simdist.launch(SCRIPTS / "spawning.py", ["parent", method], workers=workers)
    assert (run.summary["workers"], run.summary["steps"]) == (2, 6)
    assert sum_bytes(run.ledger, purpose="grad_reduce") == 6 * 2 * 4 * 16 * 16
    assert run.retime({"network.bandwidth": "1Mbit/s"})[0].summary["step_seconds"] > run.summary["step_seconds"]


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("args", "options", "pattern"),
    [
        (["raise", "fork"], {"workers": 2}, "rank 1 raised ValueError: bad batch"),
        (["fork"], {"workers": 3}, "--workers: got 3.* 2"),
        (["again", "fork"], {"workers": 2, "settings": {"launch.spawn": False}}, "launch.spawn=true"),
    ],
)
def test_a_failed_spawn_names_its_cause(args, options, pattern):
    with pytest.raises(ProgramError, match=pattern):
        simdist.launch(SCRIPTS / "spawning.py", ["parent", *args], **options)


@pytest.mark.slow
def test_training_in_a_subprocess_is_an_error():
    Path("worker.py").write_text("")
    Path("train.py").write_text("import subprocess, sys\nsubprocess.run([sys.executable, 'worker.py'])")
    with pytest.raises(ProgramError, match="ran python"):
        simdist.launch("train.py", workers=1)


def test_repeated_spawns_keep_the_largest_peak_of_each_rank():
    def build_outcome(line, *peaks):
        reports = [ShapeReport(DeviceMemory(peak, peak), (line,), ()) for peak in peaks]
        return Outcome(None, (line,), max(peaks), shapes=tuple(enumerate(reports)), background_bytes=3)

    merged = build_outcome("first", 9, 1).merge(build_outcome("second", 2, 5))

    assert {rank: report.memory.reserved for rank, report in merged.shapes} == {0: 9, 1: 5}
    assert merged.notes == dict(merged.shapes)[0].reads == ("first", "second")
    assert merged.peak_rss == 9
    assert merged.background_bytes == 6
