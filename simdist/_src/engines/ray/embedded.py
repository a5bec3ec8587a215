"""Embedded Ray instance that is private to this process, listens on loopback and uses a temporary folder.

The instance keeps running until this process exits, so only the first run waits for it to start. Between runs, this
process is disconnected: each connection is a new Ray job with new workers, and the user's own ``ray.init`` still works.

Ray has no settings for some of this, so private Ray attributes are patched during startup. A Ray version that lacks
an attribute keeps its default behavior, with a warning if that weakens the isolation.

The instance is replaced if a run needs more CPU slots, if the working directory, an environment variable or the calling
thread has changed, or if one of its processes has died.
"""

from __future__ import annotations

import atexit
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.engines.ray.fork_client import SERVER_VARIABLE
from simdist._src.engines.ray.fork_server import fork_server
from simdist._src.engines.ray.internals import find_private, patch_private
from simdist._src.engines.ray.isolation import disable_api_server, ensure_auth_token, warn_not_isolated
from simdist._src.engines.ray.monitoring import skip_monitoring
from simdist._src.engines.ray.signal_shield import IS_SHIELDED, shield_new_processes
from simdist._src.engines.ray.watchdog import kill_sessions, run_watchdog

#: Bytes that Ray's longest socket path adds to the temporary directory, and the maximum length of a socket path.
_SOCKET_SUFFIX_BYTES, _MAX_SOCKET_PATH_BYTES = 86, 103

#: Ray's setting for clusters of several machines. Without them, Ray uses only the loopback address.
_CLUSTER_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"

#: Prefixes of the environment variables that affect the fork server's imports.
_IMPORT_VARIABLES = ("PYTHON", "LD_", "OMP_", "MKL_", "OPENBLAS_", "ATEN_", "TORCH_", "PYTORCH_")

#: A resource that only an embedded Ray has, by which its tasks recognize it too.
EMBEDDED_RESOURCE = "simdist_embedded"

#: Seconds that each of Ray's processes gets to stop its children and exit before it is killed, unless it is shielded.
_EXIT_SECONDS = 2


@dataclass(frozen=True)
class _Server:
    """A running fork server.

    Attributes:
        arguments, pid: see :class:`simdist._src.engines.ray.fork_server.ForkServer`.
        variables: the environment variables that its imports depend on.
    """

    arguments: list[str]
    pid: int
    variables: dict[str, str]
    cleanup: ExitStack


@dataclass(frozen=True)
class _Instance:
    """A running embedded Ray.

    Attributes:
        inherited: the result of :func:`_get_inherited_state` when the instance started.
    """

    address: str
    cpus: int
    inherited: object
    processes: list[subprocess.Popen[bytes]]
    cleanup: ExitStack

    def is_reusable(self, cpus: int) -> bool:
        """Return whether this instance is intact and can stand in for a new one with ``cpus`` CPU slots."""
        alive = all(process.poll() is None for process in self.processes)
        return bool(self.processes) and alive and cpus <= self.cpus and self.inherited == _get_inherited_state()


@dataclass
class _Running:
    """The background processes that one process owns."""

    server: _Server | None = None
    instance: _Instance | None = None


#: Keyed by the owner's process ID, so that a forked child neither uses nor stops those of its parent.
_running: defaultdict[int, _Running] = defaultdict(_Running)


def preload_workers() -> None:
    """Start importing the workers' modules in the background, unless Ray is already connected.

    These imports take longer than the rest of Ray's startup, so call this as soon as an embedded Ray is known to be
    needed. It returns at once and imports neither torch nor Ray in this process.
    """
    if sys.platform != "linux" or ("ray" in sys.modules and sys.modules["ray"].is_initialized()):
        return
    running = _running[os.getpid()]
    variables = {name: value for name, value in os.environ.items() if name.startswith(_IMPORT_VARIABLES)}
    variables.pop("PYTHONBREAKPOINT", None)  # Ray sets it on connecting
    if running.server is None or running.server.variables != variables:
        stop_embedded()
        with ExitStack() as stack:
            server = stack.enter_context(fork_server(stack.enter_context(_socket_tempdir())))
            running.server = _Server(*server, variables, stack.pop_all())


@contextmanager
def preload_workers_with(variables: dict[str, str]) -> Iterator[dict[str, str]]:
    """Run a second fork server, with environment ``variables`` that only take effect when a process starts.

    Yields the variables for the runtime environment of the workers that it is to fork. They end with the context.
    """
    with _socket_tempdir() as folder, fork_server(folder, variables) as server:
        try:
            yield variables | {SERVER_VARIABLE: server.arguments[-1]}
        finally:
            kill_sessions({server.pid}, spare_leaders=True)


def start_embedded(cpus: int, **quiet: Any) -> None:
    """Connect to the embedded Ray, first starting one with ``cpus`` CPU slots unless a suitable one is running."""
    preload_workers()
    import ray

    running = _running[os.getpid()]
    if running.instance is not None and running.instance.is_reusable(cpus):
        try:
            with preserve_sigterm_handler(), bind_to_loopback(), ignore_uv():
                ray.init(running.instance.address, **quiet)
        except BaseException:
            stop_instance()
            raise
        return
    stop_instance()
    ensure_auth_token()
    started: list[subprocess.Popen[bytes]] = []
    with ExitStack() as stack:
        folder = stack.enter_context(_socket_tempdir())
        with shield_new_processes():
            watch = stack.enter_context(run_watchdog()) if IS_SHIELDED else lambda leader: None
        stack.callback(_kill_all, started, running.server)
        with (
            preserve_sigterm_handler(),
            bind_to_loopback(),
            disable_api_server(),
            skip_monitoring(),
            ignore_uv(),
            _manage_processes(started, running.server.arguments if running.server else [], watch),
        ):
            # Without "local", Ray would attach to any cluster that is running on this machine.
            ray.init(
                "local",
                num_cpus=cpus,
                resources={EMBEDDED_RESOURCE: 1},
                include_dashboard=False,
                _temp_dir=str(folder / "ray"),
                **quiet,
            )
        address = ray.get_runtime_context().gcs_address
        running.instance = _Instance(address, cpus, _get_inherited_state(), started, stack.pop_all())


def shutdown_ray() -> None:
    """Disconnect from Ray, which ends the job and its workers, and leave an embedded instance running."""
    import ray

    # Ray stops the processes of the node that it finds here. Without this name, the next run starts a new instance.
    worker = find_private("ray._private.worker")
    instance = _running[os.getpid()].instance
    if instance is not None and instance.processes and hasattr(worker, "_global_node"):
        worker._global_node = None
    with preserve_sigterm_handler():
        ray.shutdown()


def stop_instance() -> None:
    """Stop the embedded Ray if it is running, but not the fork server."""
    running = _running[os.getpid()]
    instance, running.instance = running.instance, None
    if instance is not None:
        import ray

        with instance.cleanup, preserve_sigterm_handler():
            if ray.is_initialized() and ray.get_runtime_context().gcs_address == instance.address:
                ray.shutdown()


@atexit.register
def stop_embedded() -> None:
    """Stop the embedded Ray and the fork server if they are running, and remove their folders."""
    running = _running[os.getpid()]
    server, running.server = running.server, None
    with server.cleanup if server else nullcontext():
        stop_instance()


def _get_inherited_state() -> object:
    """Return the environment, the identity of the working directory and the current thread.

    Ray passes the first two on to its workers, and Linux kills Ray's processes when the thread that started them ends.
    """
    folder = os.stat(os.curdir)
    return dict(os.environ), folder.st_dev, folder.st_ino, threading.current_thread()


def ignore_uv() -> AbstractContextManager[bool]:
    """Keep Ray from uploading the working directory and installing it for the workers, as it does under ``uv run``."""
    return patch_private("ray._private.ray_constants", "RAY_ENABLE_UV_RUN_RUNTIME_ENV", lambda _: False)


def _socket_tempdir() -> AbstractContextManager[Path]:
    """Return a context manager for a temporary folder whose path is short enough for Ray's sockets."""
    root = tempfile.gettempdir()
    fits = len(os.fsencode(root)) + _SOCKET_SUFFIX_BYTES <= _MAX_SOCKET_PATH_BYTES
    return locked_tempdir(Path(root if fits else "/tmp"))


@contextmanager
def preserve_sigterm_handler() -> Iterator[None]:
    """Prevent Ray from replacing the SIGTERM handler, since Ray's handler exits without saving a checkpoint.

    Ray's C++ core also installs a handler, which prints a stack trace, and on disconnecting it resets SIGTERM to end
    the process. That handler is disabled, and for older Ray versions the Python handler is reinstalled on exit.
    """
    try:
        with (
            patch_private("ray._private.utils", "set_sigterm_handler", lambda _: lambda handler: None),
            patch_private("ray._private.ray_constants", "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", lambda _: True),
        ):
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
def _manage_processes(
    started: list[subprocess.Popen[bytes]], forked: Sequence[str], watch: Callable[[int], object]
) -> Iterator[None]:
    """Record the processes that Ray starts, give each its own session to ``watch``, and launch workers by forking.

    Without separate sessions, closing the terminal or signaling the process group would kill Ray while this process is
    still saving. Sessions are used only on Linux; elsewhere Ray relies on the process group to clean up after this
    process dies.
    """

    def wrap(original: Any) -> Callable[..., Any]:
        def start(command: Sequence[str], *args: Any, **settings: Any) -> Any:
            command = [_insert_fork_client(argument, forked) for argument in command]
            with shield_new_processes():
                started.append(original(command, *args, **{**settings, "start_new_session": IS_SHIELDED}))
            watch(started[-1].pid)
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


def _kill_all(processes: list[subprocess.Popen[bytes]], server: _Server | None) -> None:
    """End Ray's processes and their workers, including those that ``server`` has forked."""
    if IS_SHIELDED:
        # Only a process that has not been reaped keeps its ID from being reused.
        leaders = {process.pid for process in processes if process.returncode is None}
        for process in processes:
            process.send_signal(signal.SIGSTOP)  # or it could start further workers
        kill_sessions(leaders | {server.pid} if server else leaders, spare_leaders=True)
    for process in reversed(processes):
        if not IS_SHIELDED:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout=_EXIT_SECONDS)
        process.kill()
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=5)
