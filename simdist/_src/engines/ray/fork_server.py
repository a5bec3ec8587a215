"""Fork server that imports the actors' modules once and then forks each Ray worker process.

Importing torch and this package takes seconds of CPU time, which each actor would otherwise spend. The server
is independent of Ray, so it can outlive a Ray instance: each fork runs Ray's worker script from the start, with the
environment, working directory, priority and standard streams that Ray gave to
:mod:`simdist._src.engines.ray.fork_client`. On any failure, workers start normally instead.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.engines.ray.fork_client import OOM_SCORE_ADJ
from simdist._src.engines.ray.signal_shield import shield_new_processes
from simdist._src.engines.ray.watchdog import run_watchdog

CLIENT = Path(__file__).with_name("fork_client.py")

#: Modules that every actor imports. None of them may start a thread, as pyarrow (used to write results) does. Ray
#: itself reads the worker's job ID from the environment when it is imported, so only its dependencies are preloaded.
MODULES = (
    *("simdist._src.runs.builders", "simdist._src.engines.ray.engine", "simdist._src.engines.ray.event_engine"),
    *("requests", "jsonschema", "filelock", "google.protobuf.json_format"),
)

#: Timeout, in seconds, for reading a client's request.
REQUEST_SECONDS = 5

#: Server script. It imports from the parent's ``sys.path`` and passes Python's default path on to its forks.
_PROGRAM = """
import sys
own = sys.path = [path for path in sys.path if path]  # never import from the working directory
import json
sys.path = json.loads(sys.argv[1])
from simdist._src.engines.ray.fork_server import serve
serve(int(sys.argv[2]), own)
"""


class ForkServer(NamedTuple):
    """A running fork server.

    Attributes:
        arguments: to insert between the interpreter and a worker script, so that the worker is forked from the server.
        pid: its process ID, which is also that of the session of its forks.
    """

    arguments: list[str]
    pid: int


@contextmanager
def fork_server(folder: Path, variables: Mapping[str, str] = {}) -> Iterator[ForkServer]:
    """Run a fork server that preloads MODULES for the duration of the context.

    Args:
        folder: directory for the server's socket.
        variables: further environment variables of the server.
    """
    address = str(folder / "fork")
    with socket.socket(socket.AF_UNIX) as listening, shield_new_processes():
        listening.bind(address)
        listening.listen(1024)
        server = subprocess.Popen(
            [sys.executable, "-c", _PROGRAM, json.dumps(sys.path), str(listening.fileno())],
            pass_fds=[listening.fileno()],
            env={"OMP_NUM_THREADS": "1", **os.environ, **variables},  # Ray sets one thread for its workers too
            stdin=subprocess.PIPE,  # closes when this process exits, which stops the server
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    with server, ExitStack() as stack:
        try:
            with shield_new_processes():
                watch = stack.enter_context(run_watchdog())
            watch(server.pid)
            yield ForkServer(["-I", "-S", str(CLIENT), address], server.pid)
        finally:
            server.kill()


def serve(listening: int, path: Sequence[str]) -> None:
    """Import MODULES, then fork once per client request until stdin is closed.

    Args:
        listening: file descriptor of the listening socket.
        path: module search path of the forked scripts, in addition to their own folder.
    """
    gc.disable()  # imports create few cycles, and searching for them takes a tenth of the time
    for name in MODULES:
        with suppress(ImportError):  # the worker will report the error itself
            importlib.import_module(name)
    if len(os.listdir("/proc/self/task")) > 1:
        return  # forking is unsafe: locks held by other threads would stay locked in the child
    gc.freeze()  # otherwise each child's first collection would copy the shared pages
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap children automatically
    command = None
    with socket.socket(fileno=listening) as listener:
        while command is None:
            if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:
                return
            with listener.accept()[0] as connection:
                command = _fork_for_client(connection)
    importlib.invalidate_caches()
    sys.argv, sys.path = command, [str(Path(command[0]).parent), *path]
    runpy.run_path(command[0], run_name="__main__")


def _fork_for_client(connection: socket.socket) -> list[str] | None:
    """Fork for one client; return the command to run in the child, and None in the server."""
    files: list[int] = []
    connection.settimeout(REQUEST_SECONDS)
    try:
        _, files, _, _ = socket.recv_fds(connection, 1, 3)
        with connection.makefile("rb") as line:
            request = json.loads(line.readline())
        if os.fork():
            return None
    except OSError, ValueError:  # without a reply, the client starts the worker itself
        return None
    else:
        try:
            _adopt_client_state(request, files)
            connection.sendall(b"1")
        except BaseException:
            os._exit(1)  # the child must not continue as a second server
        return list(request["command"])
    finally:
        for file in files:
            os.close(file)


def _adopt_client_state(request: Mapping[str, Any], files: Sequence[int]) -> None:
    """Apply the client's priority, environment, working directory and standard streams to this process."""
    os.setpgid(0, 0)  # killing this worker's process group must not kill other workers
    os.setpriority(os.PRIO_PROCESS, 0, request["priority"])
    OOM_SCORE_ADJ.write_text(request["offered"])
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    for target, file in enumerate(files):
        os.dup2(file, target)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed()  # Python reseeds its own generator after a fork, but NumPy does not
