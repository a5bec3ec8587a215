"""The driver's handle on a host process. This module does not import PyTorch."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path

from simdist.launcher.protocol import Outcome, ScriptSpec, StepRecord

#: Runs the same copy of simdist as the driver, without putting the working directory on the import path.
_START = "import sys; sys.path[0] = sys.argv[2]; import simdist.launcher.host as host; del sys.path[0]; host.main()"


def run_on_local_host(spec: ScriptSpec, stdout: int | None = None) -> Generator[StepRecord | Outcome, None, None]:
    """Run a script's ranks on this machine; yield their steps and finally the outcome.

    The host is a new interpreter, because forking a process that has threads is unsafe. It leads its own process group,
    which is killed when the generator is closed.

    Args:
        stdout: The file descriptor for the script's standard output, or None for this process's.
    """
    ours, theirs = Pipe()
    environment = {"PYTHONHASHSEED": str(spec.seed % 2**32), **os.environ, "OMP_NUM_THREADS": str(spec.threads)}
    command = [sys.executable, "-u", "-c", _START, str(theirs.fileno()), str(Path(__file__).parents[2])]
    with (
        ours,
        subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            env=environment,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        ) as host,
    ):
        try:
            theirs.close()
            ours.send(spec)
            while not isinstance(message := ours.recv(), Outcome):
                yield message
        except (EOFError, ConnectionError):
            message = Outcome("the process that hosts the ranks ended unexpectedly, perhaps for lack of memory")
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(host.pid, signal.SIGKILL)
    yield message
