"""A process forked by the fork server behaves like a freshly started Python process, with modules preloaded."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.engines.ray.fork_server import fork_server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere nothing is forked")

PROGRAM = """
import json, os, signal, sys
loaded = "torch" in sys.modules
import numpy as np
print(json.dumps({
    "loaded": loaded,
    "drawn": np.random.rand(),
    "argv": sys.argv,
    "path": sys.path,
    "name": __name__,
    "environment": dict(os.environ),
    "folder": os.getcwd(),
    "priority": os.getpriority(os.PRIO_PROCESS, 0),
    "leads": os.getpgid(0) == os.getpid(),
    "children": signal.getsignal(signal.SIGCHLD) == signal.SIG_DFL,
}))
print("done", file=sys.stderr)
sys.exit(3)
"""

#: torch with CUDA, as far as it can be asked for GPUs: also by is_available(), after which no child may use them
ASKED = """
import importlib, json, traceback
import torch
asked = []
def ask(*args):
    asked.append("".join(traceback.format_stack()))
    return 1
torch._C._cuda_getDeviceCount = torch._C._cuda_init = ask
from simdist._src.engines.ray.fork_server import MODULES
for name in MODULES:
    importlib.import_module(name)
importing = list(asked)
there = torch.cuda.is_available()
print(json.dumps([importing, there, len(asked), torch.cuda.is_initialized()]))
"""


def begin(folder: Path, *before: str) -> dict[str, Any]:
    """Run the program, with something between the interpreter and it; return what it says of itself."""
    said, errors = folder / "said", folder / "errors"
    with said.open("w") as out, errors.open("w") as err:
        command = ["nice", "-n", "3", sys.executable, *before, str(folder / "program.py"), "--an=option", "a b"]
        environment = {**os.environ, "OWN": "\udcff"}
        subprocess.run(command, stdout=out, stderr=err, cwd=folder, env=environment, timeout=200, check=False)
        while "done" not in errors.read_text():  # whoever asked does not wait for it
            assert "Error" not in errors.read_text(), errors.read_text()
    found: dict[str, Any] = json.loads(said.read_text())
    return found


@pytest.mark.slow
def test_a_forked_program_finds_what_a_started_one_does(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    started = begin(tmp_path)
    with locked_tempdir() as own, fork_server(own) as (forked, _):
        found = [begin(tmp_path, *forked) for _ in range(2)]
    assert found[0]["drawn"] != found[1]["drawn"]
    assert [each.pop("loaded") for each in (started, *found)] == [False, True, True]
    assert [each.pop("leads") for each in (started, *found)] == [False, True, True]
    for each in (started, *found):
        del each["drawn"]
    assert found == [started, started]
    assert started["priority"] == os.getpriority(os.PRIO_PROCESS, 0) + 3
    # the server is gone: the program starts all the same
    assert begin(tmp_path, *forked)["loaded"] is False


@pytest.mark.slow
def test_nobody_looks_for_gpus_before_the_fork() -> None:
    """Else torch refuses: "Cannot re-initialize CUDA in forked subprocess"."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTORCH_NVML_BASED_CUDA_CHECK"}
    said = subprocess.run([sys.executable, "-c", ASKED], env=environment, stdout=subprocess.PIPE, check=True).stdout
    assert json.loads(said) == [[], True, 1, False]  # is_available() is seen
