"""Launcher that a local Ray runs instead of its worker script, to fork the worker from a server with torch loaded.

It runs as a script under ``python -I -S``, so it starts in milliseconds. Its arguments are the server's socket path and
the worker command without the interpreter. If the server does not respond, the worker starts normally.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from pathlib import Path

#: The OOM killer's priority setting, which Ray raises so that its workers are killed first.
OOM_SCORE_ADJ = Path("/proc/self/oom_score_adj")
#: An environment variable with the socket of another server to use.
SERVER_VARIABLE = "SIMDIST_FORK_SERVER"


def main(server: str, *command: str) -> None:
    """Run ``command`` in a fork of the preloaded fork server, or exec it in this process if that is unavailable."""
    request = {
        "command": command,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "priority": os.getpriority(os.PRIO_PROCESS, 0),
        "offered": OOM_SCORE_ADJ.read_text(),
    }
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(os.environ.get(SERVER_VARIABLE, server))
            socket.send_fds(connection, [b" "], [0, 1, 2])
            connection.sendall(json.dumps(request).encode() + b"\n")
            started = connection.recv(1)
    except OSError:
        started = b""
    if not started:
        os.execv(sys.executable, [sys.executable, *command])


if __name__ == "__main__":
    main(*sys.argv[1:])
