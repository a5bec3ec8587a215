"""On native Windows, every way of starting simdist points to WSL."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

#: ``sitecustomize`` that reports Windows and removes the POSIX names that simdist uses.
WINDOWS = """
import signal, sys
sys.platform = "win32"
del signal.SIGHUP
sys.modules.update(fcntl=None, resource=None)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "is_command"),
    [
        (["-m", "simdist"], True),
        (["-m", "simdist", "run", "--help"], True),
        (["bin/simdist", "--help"], True),
        (["-c", "import simdist"], False),
        (["-c", "from simdist.optimizers import OrthDion"], False),
        (["-m", "mine.train", "simdist"], False),
    ],
)
def test_windows_gets_a_message_about_wsl(arguments, is_command, tmp_path):
    files = {
        "sitecustomize.py": WINDOWS,
        "bin/simdist": "from simdist.__main__ import main; main()",
        "mine/__init__.py": "import simdist",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = {**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{Path(__file__).parents[3]}"}
    done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True)
    last = done.stderr.splitlines()[-1]
    assert "WSL" in last
    if is_command:
        assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    else:
        assert last.startswith("ImportError")
