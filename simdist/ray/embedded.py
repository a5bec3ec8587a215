"""The embedded Ray: for this process alone, on loopback, in a folder of its own, and gone when it ends.

Ray has no settings for some of this, so that private names of it are put elsewhere while it starts. Where a version of
Ray does not look there, it starts in its own way.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from simdist.machine.tempdirs import own_folder
from simdist.ray.fork_server import fork_server
from simdist.ray.isolation import disable_api_server, ensure_auth_token

#: bytes of the longest path that Ray makes sockets at, below its folder for temporary files, and of what a socket takes
_BELOW, _LONGEST = 86, 103

#: what ends together with the embedded Ray
_held = ExitStack()


def start_embedded(cpus: int, **quiet: Any) -> None:
    """Start a Ray with so many CPU slots and no dashboard, and connect to it; if that is cut short, nothing is left."""
    import ray

    ensure_auth_token()
    started: list[subprocess.Popen[bytes]] = []
    with ExitStack() as stack:
        above = tempfile.gettempdir()
        fits = len(os.fsencode(above)) + _BELOW <= _LONGEST
        folder = stack.enter_context(own_folder(Path(above if fits else "/tmp")))
        forked = stack.enter_context(fork_server(folder)) if sys.platform == "linux" else []
        stack.callback(_end, started)
        with signals_left_alone(), on_loopback(), disable_api_server(), _apart(started, forked):
            # "local": without it Ray would attach to a cluster that happens to run on this machine
            ray.init("local", num_cpus=cpus, include_dashboard=False, _temp_dir=str(folder / "ray"), **quiet)
        _held.push(stack.pop_all())


def end_ray() -> None:
    """Leave the Ray that this process is connected to; an embedded one ends."""
    import ray

    with _held:
        ray.shutdown()


@contextmanager
def signals_left_alone() -> Iterator[None]:
    """Keep Ray from taking SIGTERM for itself, as it would end this process with nothing saved.

    Its C++ part takes it, too, to print a stack before it hands the signal on: so ours is put back.
    """
    import ray._private.utils as inside

    before = inside.set_sigterm_handler
    inside.set_sigterm_handler = lambda handler: None
    try:
        yield
    finally:
        inside.set_sigterm_handler = before
        ours = signal.getsignal(signal.SIGTERM)
        if ours is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, ours)


@contextmanager
def on_loopback() -> Iterator[None]:
    """Have Ray take this machine's loopback address for its own, so that its servers listen there and nowhere else.

    It is Ray's own switch, which is read when Ray is imported, as a scenario may have done, and by the processes that
    it starts.
    """
    from ray._private import ray_constants as inside

    name = inside.ENABLE_RAY_CLUSTERS_ENV_VAR
    before, setting = os.environ.get(name), inside.ENABLE_RAY_CLUSTER
    os.environ[name], inside.ENABLE_RAY_CLUSTER = "0", False
    try:
        yield
    finally:
        inside.ENABLE_RAY_CLUSTER = setting
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


@contextmanager
def _apart(started: list[subprocess.Popen[bytes]], forked: Sequence[str]) -> Iterator[None]:
    """Note the processes that Ray starts, have them in a session of their own, and its workers forked.

    Otherwise they would end at once when the terminal closes or a whole group of processes is told to end, while this
    one still wants to save. Not where Ray looks for them in our group when this process has died.
    """
    import ray._private.services

    inside: Any = ray._private.services
    before = inside.ConsolePopen

    def start(command: Sequence[str], *args: Any, **settings: Any) -> Any:
        command = [_with_forks(word, forked) for word in command]
        started.append(before(command, *args, **settings, start_new_session=sys.platform == "linux"))
        return started[-1]

    inside.ConsolePopen = start
    try:
        yield
    finally:
        inside.ConsolePopen = before


def _with_forks(word: str, forked: Sequence[str]) -> str:
    """Return a word of the command of Ray's node; that which says how to start a worker, with what forks it instead."""
    import ray

    program = str(Path(ray.__file__).parent / "_private" / "workers" / "default_worker.py")
    if not word.startswith("--python_worker_command="):
        return word
    return word.replace(program, subprocess.list2cmdline([*forked, program]))


def _end(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in reversed(processes):
        process.kill()
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=5)
