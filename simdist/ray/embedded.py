"""Embedded Ray instance that is private to this process, listens on loopback and uses a temporary folder.

Ray has no settings for some of this, so private Ray attributes are patched during startup. A Ray version that lacks
an attribute keeps its default behavior, with a warning if that weakens the isolation.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from simdist.machine.tempdirs import locked_tempdir
from simdist.ray.fork_server import fork_server
from simdist.ray.internals import patch_private
from simdist.ray.isolation import disable_api_server, ensure_auth_token, warn_not_isolated

#: Bytes that Ray's longest socket path adds to the temporary directory, and the maximum length of a socket path.
_SOCKET_SUFFIX_BYTES, _MAX_SOCKET_PATH_BYTES = 86, 103

#: Ray's setting for clusters of several machines. Without them, Ray uses only the loopback address.
_CLUSTER_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"

#: Resources that are released when the embedded Ray shuts down.
_resources = ExitStack()


def start_embedded(cpus: int, **quiet: Any) -> None:
    """Start a local Ray with ``cpus`` CPU slots and no dashboard, and connect to it; clean up if startup fails."""
    import ray

    ensure_auth_token()
    started: list[subprocess.Popen[bytes]] = []
    with ExitStack() as stack:
        temp_root = tempfile.gettempdir()
        fits = len(os.fsencode(temp_root)) + _SOCKET_SUFFIX_BYTES <= _MAX_SOCKET_PATH_BYTES
        folder = stack.enter_context(locked_tempdir(Path(temp_root if fits else "/tmp")))
        fork_args = stack.enter_context(fork_server(folder)) if sys.platform == "linux" else []
        stack.callback(_kill_all, started)
        with (
            preserve_sigterm_handler(),
            bind_to_loopback(),
            disable_api_server(),
            _manage_processes(started, fork_args),
        ):
            # Without "local", Ray would attach to any cluster that is running on this machine.
            ray.init("local", num_cpus=cpus, include_dashboard=False, _temp_dir=str(folder / "ray"), **quiet)
        _resources.push(stack.pop_all())


def shutdown_ray() -> None:
    """Disconnect from Ray, shutting it down if this process started it."""
    import ray

    with _resources:
        ray.shutdown()


@contextmanager
def preserve_sigterm_handler() -> Iterator[None]:
    """Prevent Ray from replacing the SIGTERM handler, since Ray's handler exits without saving a checkpoint.

    Ray's C++ core also installs a handler, which prints a stack trace, so the Python handler is reinstalled on exit.
    """
    try:
        with patch_private("ray._private.utils", "set_sigterm_handler", lambda _: lambda handler: None):
            yield
    finally:
        python_handler = signal.getsignal(signal.SIGTERM)
        if python_handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, python_handler)


@contextmanager
def bind_to_loopback() -> Iterator[None]:
    """Make Ray use the loopback address as this node's address, so that its servers listen only there.

    Both Ray's constant and its environment variable are set: Ray reads the variable at import time, which may have
    passed already, and again in each process that it starts.
    """
    # Patch first, so that the value to restore is not one that Ray has just read from the variable.
    with patch_private("ray._private.ray_constants", "ENABLE_RAY_CLUSTER", lambda _: False) as patched:
        if not patched:
            warn_not_isolated("listen on all network interfaces")
        before = os.environ.get(_CLUSTER_VARIABLE)
        os.environ[_CLUSTER_VARIABLE] = "0"
        try:
            yield
        finally:
            if before is None:
                del os.environ[_CLUSTER_VARIABLE]
            else:
                os.environ[_CLUSTER_VARIABLE] = before


@contextmanager
def _manage_processes(started: list[subprocess.Popen[bytes]], forked: Sequence[str]) -> Iterator[None]:
    """Record the processes that Ray starts, give each its own session, and launch workers by forking.

    Without separate sessions, closing the terminal or signaling the process group would kill Ray while this process is
    still saving. Sessions are used only on Linux; elsewhere Ray relies on the process group to clean up after this
    process dies.
    """

    def wrap(original: Any) -> Callable[..., Any]:
        def start(command: Sequence[str], *args: Any, **settings: Any) -> Any:
            command = [_insert_fork_client(argument, forked) for argument in command]
            started.append(original(command, *args, **{**settings, "start_new_session": sys.platform == "linux"}))
            return started[-1]

        return start

    with patch_private("ray._private.services", "ConsolePopen", wrap):
        yield


def _insert_fork_client(word: str, forked: Sequence[str]) -> str:
    """If a raylet argument is the Python worker command, rewrite it to fork workers from a preloaded process."""
    import ray

    program = str(Path(ray.__file__).parent / "_private" / "workers" / "default_worker.py")
    if not word.startswith("--python_worker_command="):
        return word
    return word.replace(program, subprocess.list2cmdline([*forked, program]))


def _kill_all(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in reversed(processes):
        process.kill()
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=5)
