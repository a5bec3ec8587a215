"""A signal outside the training loop exits with status 130 and one line of output, and leaves no partial files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest

from tests.runs.resumed_runs import HEARING
from tests.runs.test_bad_runs import descendants

#: a scenario that is interrupted while it is loaded, and perhaps again by what tidies up
SCENARIO = """
import os, signal, time
try:
    os.kill(os.getpid(), signal.{name})
    time.sleep(60)
finally:
    if {again}:
        time.sleep(0.2)
        os.kill(os.getpid(), signal.{name})
        time.sleep(60)
"""


def interrupted(folder: Path, name: str, again: bool = False, before: str = "") -> tuple[int, str]:
    """Run a scenario that is interrupted; return status and stderr.

    Args:
        before: what to do before the command begins.
    """
    (folder / "scenario.py").write_text(SCENARIO.format(name=name, again=again))
    begin = f"{HEARING}{before}\n"
    command = [sys.executable, "-c", f"{begin}from simdist.__main__ import main; main()", "run", "scenario.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=250)
    return done.returncode, done.stderr


# the others come early in the tests below, too
@pytest.mark.slow
@pytest.mark.cover(ids=["SIGINT"])
@pytest.mark.parametrize(
    "name", ["SIGINT", *(pytest.param(name, marks=pytest.mark.slow) for name in ("SIGTERM", "SIGHUP"))]
)
def test_an_early_signal_ends_a_command_with_one_line(name: str, tmp_path: Path) -> None:
    assert interrupted(tmp_path, name) == (130, "Interrupted\n")
    assert [path.name for path in tmp_path.iterdir() if path.name != "__pycache__"] == ["scenario.py"]


@pytest.mark.slow
def test_second_signal_interrupts_cleanup(tmp_path: Path) -> None:
    assert interrupted(tmp_path, "SIGTERM", again=True) == (130, "Interrupted at once\n")


@pytest.mark.slow
def test_closed_terminal_is_not_an_error(tmp_path: Path) -> None:
    """Writing to it would be one, in the middle of saving."""
    hang_up = "import pty; a, b = pty.openpty(); os.dup2(b, 1); os.close(a)"
    assert interrupted(tmp_path, "SIGHUP", before=hang_up) == (130, "Interrupted\n")


#: a workload whose second step has no end, and says so when it begins and when it is told to stop
ENDLESS = """
import time
from pathlib import Path
from simdist._src.base.machine import signals
from simdist._src.models.synthetic_regression import Teacher, TeacherTask

class Endless(Teacher):
    name: str = "endless"

    def build(self, seed, dtype, device):
        return EndlessTask(self, seed, dtype, device)

class EndlessTask(TeacherTask):
    def batch(self, worker, step):
        if step == 2:
            Path("{marks}/began").touch()
            while not signals.is_interrupted():
                time.sleep(0.05)
            Path("{marks}/told").touch()
            time.sleep(600)
        return super().batch(worker, step)
"""


@pytest.mark.slow
@pytest.mark.cover(0)
def test_a_second_ctrl_c_ends_a_parallel_sweep_that_waits_for_its_points(tmp_path: Path) -> None:
    (tmp_path / "endless.py").write_text(ENDLESS.replace("{marks}", str(tmp_path)))
    file = tmp_path / "scenario.yaml"
    file.write_text("{steps: 3, workload: {name: 'endless.py:Endless'}, optimizer: {name: adamw, lr: 0.01}}")
    # so long that nothing but the second signal can end the command
    patient = "from simdist._src.engines.ray import tasks; tasks.CANCEL_SECONDS = 500; "
    begin = f"{HEARING}{patient}from simdist.__main__ import main; main()"
    command = [sys.executable, "-c", begin, "sweep", str(file), "--over=seed=0,1", "--parallel=2", "--trust"]
    mark = uuid.uuid4().hex
    environment = {**os.environ, "SIMDIST_TEST_MARK": mark}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            for reached in ("began", "told"):
                while not (tmp_path / reached).exists():
                    assert process.poll() is None, process.communicate()
                    time.sleep(0.05)
                process.send_signal(signal.SIGINT)
            _, errors = process.communicate()
        finally:
            process.kill()
    assert process.returncode == 130, errors
    assert errors.endswith("Interrupted at once\n")
    # Ray's own processes notice by themselves. Its agent first spends a minute trying to report the raylet's death.
    while any("RuntimeEnvAgent" not in command for command in descendants(mark)):
        time.sleep(0.2)
