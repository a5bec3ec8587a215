"""Run ``python -m MODULE``, ``-c CODE`` or ``SCRIPT`` in a fork of an interpreter that has already imported torch.

The imports take several seconds, which is most of a short command. Each command still gets a process of its own, but
tests of startup, signals, or variables that libraries read on import need a fresh interpreter instead.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PRELOADED = ("torch", "torch._dynamo", "simdist.runs.runner", "simdist.planner.core")


class WarmPython:
    """A client of the fork server, which starts with the first command. Runs one command at a time."""

    def __init__(self) -> None:
        self._server: subprocess.Popen[str] | None = None

    def run(
        self, *arguments: object, cwd: Path | None = None, env: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run the interpreter with ``arguments`` and capture its output. The repository is on its import path."""
        if self._server is None:
            self._server = subprocess.Popen(
                [sys.executable, "-m", __spec__.name],
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        assert self._server.stdout is not None
        words = [str(argument) for argument in arguments]
        with tempfile.TemporaryDirectory() as folder:
            outputs = [str(Path(folder, name)) for name in ("stdout", "stderr")]
            request = [words, str(cwd or Path.cwd()), dict(os.environ if env is None else env), outputs]
            try:
                print(json.dumps(request), file=self._server.stdin, flush=True)
                status = int(self._server.stdout.readline())
            except BaseException:  # such as a test's timeout; the command must not outlive the test
                self.close()
                raise
            return subprocess.CompletedProcess(words, status, *(Path(name).read_text("utf-8") for name in outputs))

    def close(self) -> None:
        """Stop the server and any command that is still running."""
        server, self._server = self._server, None
        if server is not None:
            with server, suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def serve() -> Any:
    """Fork for each request and report the child's exit status. Return the request in the child."""
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    while line := sys.stdin.readline():
        if not (child := os.fork()):
            return json.loads(line)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
    sys.exit()


def execute(words: Sequence[str], cwd: str, env: Mapping[str, str], outputs: Sequence[str]) -> None:
    """Set up this process as a new interpreter would be, and run the command."""
    for number, name in enumerate((os.devnull, *outputs)):
        os.dup2(os.open(name, os.O_RDWR | os.O_CREAT), number)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    if words[0] == "-m":
        sys.argv, sys.path[:0] = list(words[1:]), [cwd]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv, sys.path[:0] = ["-c", *words[2:]], [cwd]
        exec(words[1], {"__name__": "__main__"})
    else:
        script = Path(words[0]).absolute()
        sys.argv, sys.path[:0] = list(words), [str(script.parent)]
        runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    execute(*serve())
