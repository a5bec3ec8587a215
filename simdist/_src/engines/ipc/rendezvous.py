"""Rendezvous of the processes that host workers: each listens on a port, and each pair opens one connection.

The launcher distributes the addresses, so no rendezvous server is needed. All processes are listening before any of
them connects, so a failed connection indicates a blocked network path rather than a late peer.
"""

from __future__ import annotations

import errno
import hmac
import os
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from simdist._src.base.errors import InputError

#: Timeout for the whole rendezvous. Accepting blocks wait an extra grace period, because a connecting block can report
#: a more precise error.
RENDEZVOUS_TIMEOUT_SECONDS = 60
GRACE_SECONDS = 10
#: Timeout for a connecting peer to identify itself.
HELLO_SECONDS = 5
#: Delay before reporting a broken handshake, so that the block that failed first can report the root cause.
REPORT_DELAY_SECONDS = 1

#: Environment variable, shared with gloo, that overrides the network interface that Ray chose for a node.
INTERFACE = "GLOO_SOCKET_IFNAME"

#: Length in bytes of the shared secret that authenticates the blocks of a run.
SECRET_BYTES = 16

_HELLO = struct.Struct(f"<{SECRET_BYTES}sI")


class PeerDisconnectedError(RuntimeError):
    """The connection to a peer process was lost because it exited or the network failed."""


class PeerUnreachableError(RuntimeError):
    """A connection between two processes could not be established. The message is suitable for users."""


@dataclass(frozen=True)
class PeerEndpoint:
    """The address at which a process accepts connections from its peers."""

    host: str
    port: int


def parse_port_range(text: str) -> range:
    """Parse an inclusive port range of the form ``FIRST-LAST``.

    Raises:
        ValueError: If ``text`` is not a valid range.

    >>> parse_port_range("20000-20099")
    range(20000, 20100)
    """
    first, _, last = text.partition("-")
    if first.isdecimal() and last.isdecimal() and 0 < int(first) <= int(last) < 1 << 16:
        return range(int(first), int(last) + 1)
    raise ValueError(f"got ports {text!r}; expected FIRST-LAST between 1 and 65535, such as '20000-20099'")


def open_listener(host: str, ports: str | None = None) -> tuple[socket.socket, PeerEndpoint]:
    """Open a listening socket and return it with its address.

    Args:
        host: An address of this machine.
        ports: A ``FIRST-LAST`` range to pick the port from, or None to let the operating system choose.

    Raises:
        InputError: If ``host`` cannot be bound, or every port in the range is in use or not permitted.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in parse_port_range(ports) if ports else [0]:
        try:
            listening = socket.create_server((host, port), family=family, backlog=1024)
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                continue
            raise InputError(
                f"got the address {host} for this node, but cannot listen on it ({error.strerror}); expected one of "
                f"the node's own addresses: set {INTERFACE}=INTERFACE in the environment of its `ray start`"
            ) from error
        return listening, PeerEndpoint(host, listening.getsockname()[1])
    raise InputError(
        f"engine.ports: got {ports!r}, of which none is free on {host}; expected a free port for each actor on that "
        "node"
    )


def interface_address() -> str | None:
    """Return the IPv4 address of the interface named by ``GLOO_SOCKET_IFNAME``, or None if it is unset.

    Raises:
        InputError: If the interface does not exist or has no IPv4 address.
    """
    name = os.environ.get(INTERFACE, "").split(",")[0]
    if not name:
        return None
    import fcntl

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            # Linux's SIOCGIFADDR; the address is in bytes 20 to 24 of the result.
            result = fcntl.ioctl(sock.fileno(), 0x8915, name.encode()[:15].ljust(256, b"\0"))
        except OSError as error:
            interfaces = ", ".join(name for _, name in socket.if_nameindex())
            raise InputError(
                f"{INTERFACE}: got {name!r}, which has no IPv4 address on {socket.gethostname()}; "
                f"expected one of {interfaces}"
            ) from error
    return socket.inet_ntoa(result[20:24])


def reject_shared_addresses(endpoints: Sequence[PeerEndpoint], nodes: Sequence[str]) -> None:
    """Reject endpoints on different nodes that share an address, since processes would connect to the wrong peer.

    Args:
        nodes: Ray's address for the node of each endpoint.

    Raises:
        InputError: If two nodes share an address.

    >>> reject_shared_addresses([PeerEndpoint("127.0.0.1", 1), PeerEndpoint("127.0.0.1", 2)], ["10.0.0.1", "10.0.0.1"])
    """
    seen: dict[str, str] = {}
    for endpoint, node in zip(endpoints, nodes, strict=True):
        if (other := seen.setdefault(endpoint.host, node)) != node:
            raise InputError(
                f"{INTERFACE}: got an interface with the same address on two nodes, {endpoint.host} on {other} and on "
                f"{node}; expected an interface on which the nodes reach each other, not loopback or a container "
                "bridge: set it in the environment of each `ray start`, or unset it there"
            )


def connect_peers(
    listening: socket.socket, endpoints: Sequence[PeerEndpoint], me: int, secret: bytes
) -> dict[int, socket.socket]:
    """Connect to every other process of the run and return the sockets by process index.

    In each pair, the process with the higher index connects and the other acknowledges. The acknowledgment
    distinguishes a real peer from a proxy that accepts every connection, as service meshes do.

    Args:
        listening: This process's listening socket, from :func:`open_listener`.
        endpoints: The endpoints of all processes.
        secret: The run's shared secret of SECRET_BYTES bytes. Connections that do not present it are dropped.

    Raises:
        PeerUnreachableError: If a connection is not established within RENDEZVOUS_TIMEOUT_SECONDS (plus GRACE_SECONDS
            when accepting). The message names both addresses.
    """
    deadline = time.monotonic() + RENDEZVOUS_TIMEOUT_SECONDS
    hello = _HELLO.pack(secret, me)
    connections = {}
    with ExitStack() as stack:  # Close all sockets on failure, so that peers do not keep waiting.
        stack.enter_context(listening)
        for other, endpoint in enumerate(endpoints[:me]):
            connections[other] = stack.enter_context(_connect(endpoint, endpoints[me].host, hello, deadline))
        deadline += GRACE_SECONDS
        while missing := [block for block in range(me + 1, len(endpoints)) if block not in connections]:
            listening.settimeout(_seconds_left(deadline))
            try:
                connection, _ = listening.accept()
            except TimeoutError:
                raise PeerUnreachableError(
                    _unreachable_message(endpoints[missing[0]].host, endpoints[me], "no connection arrived")
                ) from None
            peer = _receive_hello(connection, secret, HELLO_SECONDS)
            if peer in missing and _send_hello(connection, hello):
                connections[peer] = stack.enter_context(connection)
            else:  # Not a peer; for example, a port scanner.
                connection.close()
        listening.close()
        for other in range(me):  # Read acknowledgments last, because every block connects before it accepts.
            if _receive_hello(connections[other], secret, _seconds_left(deadline)) != other:
                time.sleep(REPORT_DELAY_SECONDS)
                raise PeerUnreachableError(
                    _unreachable_message(
                        endpoints[me].host,
                        endpoints[other],
                        "the connection was accepted by something other than the actor",
                    )
                )
        stack.pop_all()
    return connections


def check_reachable(endpoint: PeerEndpoint, from_host: str) -> None:
    """Raise PeerUnreachableError unless ``endpoint`` accepts a connection within RENDEZVOUS_TIMEOUT_SECONDS."""
    _connect(endpoint, from_host, b"", time.monotonic() + RENDEZVOUS_TIMEOUT_SECONDS).close()


def _seconds_left(deadline: float) -> float:
    return max(0.01, deadline - time.monotonic())


def _connect(endpoint: PeerEndpoint, from_host: str, hello: bytes, deadline: float) -> socket.socket:
    try:
        connection = socket.create_connection((endpoint.host, endpoint.port), timeout=_seconds_left(deadline))
    except OSError as error:
        reason = (
            f"no answer within {RENDEZVOUS_TIMEOUT_SECONDS} s"
            if isinstance(error, TimeoutError)
            else str(error.strerror or error)
        )
        raise PeerUnreachableError(_unreachable_message(from_host, endpoint, reason)) from error
    _send_hello(connection, hello)  # A failure surfaces later as a missing acknowledgment.
    return connection


def _send_hello(sock: socket.socket, hello: bytes) -> bool:
    """Send this process's handshake and return whether the connection is still open."""
    try:
        sock.sendall(hello)
    except OSError:
        return False
    return True


def _receive_hello(sock: socket.socket, secret: bytes, seconds: float) -> int | None:
    """Read a handshake and return the peer's process index, or None if it is invalid or times out."""
    sock.settimeout(seconds)
    with suppress(OSError):
        data = sock.recv(_HELLO.size, socket.MSG_WAITALL)
        if len(data) == _HELLO.size:
            peer_secret, block = _HELLO.unpack(data)
            if hmac.compare_digest(peer_secret, secret):
                return int(block)
    return None


def _unreachable_message(from_host: str, endpoint: PeerEndpoint, why: str) -> str:
    return (
        f"got a blocked path between two nodes: {from_host} cannot open a TCP connection to {endpoint.host}, port "
        f"{endpoint.port} ({why}). Expected nodes that reach each other: open the ports between them in the firewall "
        f"(engine.ports=20000-20099 selects a range), or, if a node has several networks, set {INTERFACE}=INTERFACE "
        "in the environment of its `ray start`"
    )
