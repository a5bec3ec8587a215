"""No process outlives the one that started it, however that ends."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from simdist._src.base.machine import parent_death
from simdist._src.engines.ray import watchdog

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the signals and /proc of Linux")

#: Each program creates the file `ready` once its children run, and then waits.
FORK = """
import signal
from pathlib import Path
from simdist._src.base.machine.parallel_calls import ForkedCall
wait = ForkedCall(lambda: (Path("ready").touch(), signal.pause()))
signal.pause()
"""
POOL = """
import multiprocessing, signal, threading
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from simdist._src.frontend.commands.cli import run_and_exit

def command():
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
    pool.submit(Path("ready").touch)
    threading.Event().wait()

run_and_exit(command)
"""
#: A thread forks a child and ends. The exit status is 0 if the child is still alive afterwards.
THREAD = """
import os, threading, time
from simdist._src.base.machine.parent_death import end_forks_with_this_thread
end_forks_with_this_thread()
started, go = os.pipe(), os.pipe()

def fork():
    if os.fork() == 0:
        os.write(started[1], b" ")
        os.read(go[0], 1)
        os._exit(0)
    os.read(started[0], 1)

threading.Thread(target=fork).start()
while len(os.listdir("/proc/self/task")) > 1:
    time.sleep(0.001)
os.write(go[1], b" ")
os._exit(os.wait()[1])
"""
CHECK = """
from functools import partial
from simdist._src.frontend.commands.gpu_report import report_checks
report_checks({"hung": partial(exec, "import signal; open('ready', 'w').close(); signal.pause()")}, {})
"""
SESSION = """
import signal, subprocess
from simdist._src.engines.ray.watchdog import run_watchdog
with run_watchdog() as watch:
    leader = subprocess.Popen(["sh", "-c", "sleep 600 & wait"], start_new_session=True)
    watch(leader.pid)
    open("ready", "w").close()
    signal.pause()
"""
LAUNCH = """
import signal, time
from types import SimpleNamespace
import psutil
from simdist._src.extras.launcher.host_process import HostProcess
host = HostProcess(SimpleNamespace(seed=0, threads=1, scratch=""), range(1), {})
while len(children := psutil.Process().children(recursive=True)) < 2 or children[1].name() != "sh":
    time.sleep(0.001)
open("ready", "w").close()
signal.pause()
"""
#: The commands of the helpers that only wait for a pipe to close.
WAITING = re.compile(r"watchdog\.py$|^/bin/sh .*KILL 0$|resource_tracker")
#: A scenario file that hangs in any process that the command has started.
HANGING = """
import os, time
from pathlib import Path
import simdist
from simdist.workloads import ByteGPT

os.environ.setdefault("COMMAND_ID", str(os.getpid()))
if os.environ["COMMAND_ID"] != str(os.getpid()):
    Path(f"rank-{os.getpid()}").touch()
    if len([*Path().glob("rank-*")]) == 2:
        Path("ready").touch()
    time.sleep(600)

def scenario():
    workload = ByteGPT(width=16, depth=1, heads=2, context=16, batch=2)
    return simdist.Scenario(name="small", steps=4, workload=workload, optimizer={"name": "adamw", "lr": 0.01},
                            mesh={"replicas": 2})
"""
ENDLESS = {
    "name": "endless",
    "steps": 10**6,
    "workload": {"name": "teacher"},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "mesh": {"replicas": 2},
}


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def start(folder, arguments, ready="ready"):
    """Yield a Python process and its descendants, once a file in ``folder`` matches ``ready``."""
    children = []
    with psutil.Popen([sys.executable, *arguments], cwd=folder) as command:
        try:
            while not any(folder.glob(ready)):
                assert command.poll() is None
                time.sleep(0.02)
            children = command.children(recursive=True)
            yield command, children
        finally:
            for process in (command, *children):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def list_survivors(command, children, number):
    """Signal only the command, and return the children that do not end.

    The children are paused first, so that none ends merely because its work is done.
    """
    assert children
    for child in children:
        with suppress(psutil.NoSuchProcess):
            if not WAITING.search(" ".join(child.cmdline())):
                child.suspend()
    command.send_signal(number)
    command.wait()
    deadline = time.monotonic() + 30
    while any(map(is_alive, children)) and time.monotonic() < deadline:
        time.sleep(0.02)
    return [child.cmdline() for child in children if is_alive(child)]


@pytest.mark.parametrize(
    ("program", "number"),
    [(POOL, signal.SIGTERM), *((program, signal.SIGKILL) for program in (POOL, FORK, CHECK, SESSION, LAUNCH))],
    ids=["terminated pool", "pool", "fork", "gpu check", "session", "starting launch"],
)
def test_children_end_with_their_parent(tmp_path, program, number):
    with start(tmp_path, ["-c", program]) as (command, children):
        assert list_survivors(command, children, number) == []


@pytest.mark.slow
def test_the_ranks_of_a_killed_measurement_end(tmp_path):
    (tmp_path / "hanging.py").write_text(HANGING)
    with start(tmp_path, ["-m", "simdist", "measure", "hanging.py"]) as (command, children):
        assert list_survivors(command, children, signal.SIGKILL) == []


@pytest.mark.slow
def test_the_ray_of_a_killed_run_ends(tmp_path):
    (tmp_path / "in.yaml").write_text(json.dumps({**ENDLESS, "checkpoint": {"every": 1}}))
    arguments = ["-m", "simdist", "run", "in.yaml", "--engine", "ray", "--quiet", "--out", "run"]
    with start(tmp_path, arguments, "run/checkpoints/step-*") as (command, children):
        assert list_survivors(command, children, signal.SIGKILL) == []


def test_the_fork_of_another_thread_outlives_that_thread():
    assert subprocess.run([sys.executable, "-c", THREAD], check=False).returncode == 0


def test_a_child_whose_parent_has_already_died_exits(monkeypatch):
    monkeypatch.setattr(parent_death, "_prctl", Mock())
    monkeypatch.setattr("multiprocessing.parent_process", lambda: SimpleNamespace(is_alive=lambda: False))
    monkeypatch.setattr(os, "_exit", sys.exit)
    with pytest.raises(SystemExit):
        parent_death.die_with_parent()


@pytest.mark.parametrize("is_same", [True, False])
def test_the_watchdog_spares_a_later_process_with_the_same_id(is_same):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as leader:
        start_time = Path(f"/proc/{leader.pid}/stat").read_text().split()[21] if is_same else "1"
        subprocess.run([sys.executable, watchdog.__file__], input=f"{leader.pid} {start_time}\n", text=True, check=True)
    assert leader.returncode == (-signal.SIGKILL if is_same else 0)
