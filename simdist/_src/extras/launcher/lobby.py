"""The socket through which the processes that a script starts ask their host to become ranks."""

from __future__ import annotations

import json
import socket
from multiprocessing.connection import Connection
from typing import NamedTuple

from simdist._src.extras.launcher.arena import Arena

_MAX_BYTES = 1024


class JoinRequest(NamedTuple):
    """A process's arguments to ``init_process_group``, with ``timeout`` in seconds."""

    rank: int
    workers: int
    timeout: float
    pid: int


def send_request(lobby: socket.socket, request: JoinRequest, connection: Connection, arena: Arena) -> None:
    """Send a request with the host's end of the new rank's connection, and with its arena."""
    socket.send_fds(lobby, [json.dumps(request).encode()], [connection.fileno(), arena.descriptor])


def receive_request(lobby: socket.socket) -> tuple[JoinRequest, Connection, Arena]:
    """Block until a request arrives."""
    data, (connection, arena), _, _ = socket.recv_fds(lobby, _MAX_BYTES, 2)
    return JoinRequest(*json.loads(data)), Connection(connection), Arena(arena)
