"""Run ``python -m MODULE``, ``-c CODE`` or ``SCRIPT`` in a fork of an interpreter that has already imported torch.

The imports take several seconds, which is most of a short command. Each command still gets a process of its own, but
tests of startup, signals, or variables that libraries read on import need a fresh interpreter instead.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PRELOADED = (
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.run",
    "simdist._src.extras.launcher.host",
    "simdist.optim",
    "simdist._src.extras.planner.core",
    "simdist._src.runs.runner",
)
#: The environment before any test has changed it. A launch with the default seed has the same hash seed.
_ENVIRONMENT = {"PYTHONHASHSEED": "0", **os.environ, "OMP_NUM_THREADS": "1"}


class ForkedProcess:
    """A command that leads its own process group. Like ``subprocess.Popen``, the context waits for it to end."""

    def __init__(self, server: Connection, stdin: int) -> None:
        self._server = server
        self._stdin = stdin
        self.pid = server.recv()
        self.returncode: int | None = None

    def __enter__(self) -> ForkedProcess:
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._stdin)
        try:
            self._server.poll(None)
        finally:  # after a test's timeout, the command must not outlive the test
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
            self.returncode = self._server.recv()


class WarmPython:
    """A client of the fork server, which starts with the first command. Runs one command at a time."""

    def __init__(self) -> None:
        self._server: Connection | None = None
        self._resources = ExitStack()

    def start(
        self, words: Sequence[str], cwd: Path | None, env: Mapping[str, str] | None, descriptors: Mapping[int, int]
    ) -> ForkedProcess:
        """Start the interpreter with the arguments ``words``. The repository is on its import path.

        Args:
            descriptors: the files of this process, by the numbers that they get in the command. Its input is a pipe.
        """
        server = self._server or self._start_server()
        reader, writer = os.pipe()
        server.send(([0, *descriptors], words, str(cwd or Path.cwd()), dict(os.environ if env is None else env)))
        for descriptor in (reader, *descriptors.values()):
            send_handle(server, descriptor, None)
        os.close(reader)
        return ForkedProcess(server, writer)

    def run(
        self, *arguments: object, cwd: Path | None = None, env: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run the interpreter with ``arguments`` and capture its output."""
        words = [str(argument) for argument in arguments]
        with ExitStack() as stack:
            outputs = [stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8")) for _ in range(2)]
            with self.start(words, cwd, env, {1: outputs[0].fileno(), 2: outputs[1].fileno()}) as process:
                pass
            for output in outputs:
                output.seek(0)
            return subprocess.CompletedProcess(words, process.returncode, *(output.read() for output in outputs))

    def close(self) -> None:
        """Stop the server."""
        self._server = None
        self._resources.close()

    def _start_server(self) -> Connection:
        self._server, theirs = Pipe()
        with theirs:
            command = [sys.executable, "-u", "-m", __spec__.name, str(theirs.fileno())]
            process = subprocess.Popen(
                command, cwd=ROOT, env=_ENVIRONMENT, pass_fds=[theirs.fileno()], start_new_session=True
            )
        self._resources.enter_context(process)
        self._resources.enter_context(self._server)
        self._resources.callback(process.kill)
        return self._server


#: The server of this test process, which ``pytest_sessionfinish`` stops.
WARM_PYTHON = WarmPython()


def serve(client: Connection) -> list[Any]:
    """Fork for each request and report the child's exit status. Return the request in the child."""
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    while True:
        numbers, *request = client.recv()
        received = [recv_handle(client) for _ in numbers]
        if not (child := os.fork()):
            os.setsid()
            client.send(os.getpid())
            client.close()
            renumber_descriptors(received, numbers)
            return request
        for descriptor in received:
            os.close(descriptor)
        client.send(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def renumber_descriptors(descriptors: Sequence[int], numbers: Sequence[int]) -> None:
    """Move open files to ``numbers``, by way of higher numbers, because the two lists may overlap."""
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(numbers) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def execute(words: Sequence[str], cwd: str, env: Mapping[str, str]) -> None:
    """Set up this process as a new interpreter would be, and run the command."""
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if words[0] == "-m":
        sys.argv = list(words[1:])
        sys.path.insert(0, cwd)
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        sys.path.insert(0, "")
        exec(words[1], {"__name__": "__main__"})
    else:
        script = Path(words[0]).absolute()
        sys.argv = list(words)
        sys.path.insert(0, str(script.parent))
        runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    execute(*serve(Connection(int(sys.argv[1]))))
