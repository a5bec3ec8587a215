"""A process that imports once what every actor needs, and is forked for each of them.

Torch and this package take some 3 s of CPU to import: eight actors on two cores would be busy for twelve seconds with
it. The server knows nothing of Ray; whoever is forked begins Ray's worker program from the start, with the environment,
folder, priority and output that Ray has given :mod:`simdist.ray.fork_client`. Whatever goes wrong here, workers
start as Ray starts them.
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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from simdist.ray.fork_client import OFFERED

CLIENT = Path(__file__).with_name("fork_client.py")

#: what every actor imports; nothing that starts a thread, as pyarrow does, which results are written with
MODULES = ("simdist.runs.builders", "simdist.ray.engine")

#: for who asks to say what is wanted
ASK_SECONDS = 5

#: finds modules where the process that starts it does, and leaves to its children what Python itself would look through
_PROGRAM = """
import json, sys
own, sys.path = [path for path in sys.path if path], json.loads(sys.argv[1])
from simdist.ray.fork_server import serve
serve(int(sys.argv[2]), own)
"""


@contextmanager
def fork_server(folder: Path) -> Iterator[list[str]]:
    """Start a server that imports MODULES.

    Args:
        folder: for its socket.

    Yields:
        what to put between the interpreter and a worker program, so that this is forked from the server.
    """
    address = str(folder / "fork")
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(address)
        listening.listen(1024)
        server = subprocess.Popen(
            [sys.executable, "-c", _PROGRAM, json.dumps(sys.path), str(listening.fileno())],
            pass_fds=[listening.fileno()],
            env={"OMP_NUM_THREADS": "1", **os.environ},  # which is what Ray gives its workers
            stdin=subprocess.PIPE,  # ends with this process, and the server with it
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    with server:
        try:
            yield ["-I", "-S", str(CLIENT), address]
        finally:
            server.kill()


def serve(listening: int, path: Sequence[str]) -> None:
    """Import MODULES, and fork for whoever asks, until nobody holds the other end of stdin.

    Args:
        listening: the socket's file number.
        path: where a program that is forked looks for modules, besides its own folder.
    """
    for name in MODULES:
        with suppress(ImportError):  # then the worker program will say it
            importlib.import_module(name)
    if len(os.listdir("/proc/self/task")) > 1:
        return  # of several threads only one would be there after a fork, and whatever the others hold stays locked
    gc.collect()
    gc.freeze()  # else each child's first collection would copy the pages that it shares
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # whoever ends is forgotten
    command = None
    with socket.socket(fileno=listening) as door:
        while command is None:
            if sys.stdin in select.select([door, sys.stdin], [], [])[0]:
                return
            with door.accept()[0] as asking:
                command = _forked_for(asking)
    sys.argv, sys.path = command, [str(Path(command[0]).parent), *path]
    runpy.run_path(command[0], run_name="__main__")


def _forked_for(asking: socket.socket) -> list[str] | None:
    """Fork for a client. Return None in the server, and in the child the program to run with its arguments."""
    files: list[int] = []
    asking.settimeout(ASK_SECONDS)
    try:
        _, files, _, _ = socket.recv_fds(asking, 1, 3)
        with asking.makefile("rb") as line:
            wanted = json.loads(line.readline())
        if os.fork():
            return None
    except (OSError, ValueError):  # whoever gets no answer helps itself
        return None
    else:
        try:
            _settle(wanted, files)
            asking.sendall(b"1")
        except BaseException:
            os._exit(1)  # no second server
        return list(wanted["command"])
    finally:
        for file in files:
            os.close(file)


def _settle(wanted: Mapping[str, Any], files: Sequence[int]) -> None:
    """Give this process what its client has, so that it is as if Python had just been started there."""
    os.setpgid(0, 0)  # whoever ends its group ends no other
    os.setpriority(os.PRIO_PROCESS, 0, wanted["priority"])
    OFFERED.write_text(wanted["offered"])
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.environ.clear()
    os.environ.update(wanted["environment"])
    os.chdir(wanted["folder"])
    for target, file in enumerate(files):
        os.dup2(file, target)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed()  # not the same numbers in all; Python does so for its own
