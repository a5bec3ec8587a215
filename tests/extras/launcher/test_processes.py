"""A rank starts and ends as a Python process does."""

import gzip
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

import simdist
from tests.extras.launcher.test_scripts import SCRIPTS

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-m", "simdist", "launch", "--out=run"]
KEPT = dict.fromkeys(("text", "packed.gz", "stdio", "thread", "atexit", "finalizer"), b"kept")


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_files(rank):
    files = {path.name: path.read_bytes() for path in Path("files", str(rank)).iterdir()}
    return files | {"packed.gz": gzip.decompress(files["packed.gz"])}


@pytest.mark.parametrize(("ending", "status"), [("return", 0), ("raise", 3)])
@pytest.mark.cover(0)
def test_ranks_finish_their_files_under_an_address_space_limit(ending, status):
    limit = max(16 << 20, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 10)
    shell = ["sh", "-c", f'ulimit -v {limit}; exec "$@"', "sh"]
    ended = subprocess.run([*shell, *COMMAND, "--workers=2", SCRIPTS / "unclosed.py", "files", ending], check=False)
    assert ended.returncode == status
    assert read_files(0) == read_files(1) == KEPT


@pytest.mark.cover(1)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_a_stopped_launch_keeps_its_steps(number):
    with subprocess.Popen(
        [*COMMAND, "--workers=2", SCRIPTS / "unclosed.py", "files", "wait"],
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job inherits SIG_IGN
    ) as process:
        try:
            while process.poll() is None:
                with suppress(FileNotFoundError):
                    if json.loads(Path("run/summary.json").read_text())["steps"] == 6:
                        break
                time.sleep(0.1)
        finally:
            process.send_signal(number)
    run = simdist.load("run")
    (retimed,) = run.retime({"network.bandwidth": "1Mbit/s"})
    assert (run.summary["status"], len(retimed.steps)) == ("interrupted", 6)
    assert run.summary["sent_bytes_total"] == 2 * 4 * 999_999
    assert number == signal.SIGKILL or read_files(0) == KEPT


def test_ranks_import_what_python_would(monkeypatch, capfd):
    Path("first").mkdir()
    Path("first/sitecustomize.py").write_text("")
    Path("sympy.py").write_text("")  # torch has imported another
    Path("train.py").write_text("import sys, sympy\nprint(sys.path, sympy.__file__, __file__, sys.argv)")
    monkeypatch.setenv("PYTHONPATH", "first", prepend=os.pathsep)
    run = simdist.launch("train.py", workers=1)
    assert capfd.readouterr().out == subprocess.check_output([sys.executable, "train.py"], text=True)
    assert not run.summary["has_steps"]
    assert any("end_step=True" in note for note in run.summary["notes"])
