"""How blocks in different processes find each other: each listens at a door, and every pair opens one connection.

The doors' addresses travel by whoever started the processes, so that no rendezvous server is needed. All of them are
open before anybody knocks: what does not get through then is a closed path, not somebody who is late.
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

from simdist.errors import InputError

#: for all blocks to find each other; those that are called wait somewhat longer, as the callers know more
MEET_SECONDS = 60
GRACE_SECONDS = 10
#: for a caller to say who it is
HELLO_SECONDS = 5
#: before a block tells of a connection that broke off early: whoever gave up first tells of the cause
AFTER_SECONDS = 1

#: names the interface at which a node's blocks are reached, where Ray's choice is wrong; as for gloo
INTERFACE = "GLOO_SOCKET_IFNAME"

#: bytes of the secret by which blocks of one run know each other
SECRET = 16

_HELLO = struct.Struct(f"<{SECRET}sI")


class Parted(RuntimeError):
    """Another block is not heard any more: its process has ended, or the network between the two is gone."""


class Unreachable(RuntimeError):
    """No connection could be opened between two blocks: a message for people."""


@dataclass(frozen=True)
class Door:
    """Where a block takes connections."""

    host: str
    port: int


def port_range(text: str) -> range:
    """Return the ports that ``FIRST-LAST`` means.

    Raises:
        ValueError: for something else.

    >>> port_range("20000-20099")
    range(20000, 20100)
    """
    first, _, last = text.partition("-")
    if first.isdecimal() and last.isdecimal() and 0 < int(first) <= int(last) < 1 << 16:
        return range(int(first), int(last) + 1)
    raise ValueError(f"got ports {text!r}; expected FIRST-LAST, such as '20000-20099', of 1 to 65535")


def open_door(host: str, ports: str | None = None) -> tuple[socket.socket, Door]:
    """Listen on this machine.

    Args:
        host: an address of it.
        ports: a range to take one of; None: whichever the system gives.

    Raises:
        InputError: when all of the range are taken, or may not be.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in port_range(ports) if ports else [0]:
        try:
            listening = socket.create_server((host, port), family=family, backlog=1024)
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                continue
            raise InputError(
                f"got the address {host} for this node, at which nothing can listen ({error.strerror}); expected "
                f"one of its own: {INTERFACE}=INTERFACE in the environment of its `ray start` chooses"
            ) from error
        return listening, Door(host, listening.getsockname()[1])
    raise InputError(
        f"engine.ports: got {ports!r}, of which none is free on {host}; expected a port for each actor there"
    )


def chosen_address() -> str | None:
    """Return the IPv4 address of the interface that the environment names by INTERFACE; None where it names none.

    Raises:
        InputError: when there is no such interface, or it has no address.
    """
    name = os.environ.get(INTERFACE, "").split(",")[0]
    if not name:
        return None
    import fcntl

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        try:
            # SIOCGIFADDR of Linux; the address is in bytes 20 to 24 of its answer
            answer = fcntl.ioctl(asking.fileno(), 0x8915, name.encode()[:15].ljust(256, b"\0"))
        except OSError as error:
            there = ", ".join(name for _, name in socket.if_nameindex())
            raise InputError(
                f"{INTERFACE}: got {name!r}, which has no IPv4 address on {socket.gethostname()}; "
                f"expected one of {there}"
            ) from error
    return socket.inet_ntoa(answer[20:24])


def refuse_shared_addresses(doors: Sequence[Door], nodes: Sequence[str]) -> None:
    """Refuse doors of different machines at one address, where a block would find somebody else, or itself.

    Args:
        nodes: the address by which Ray knows the node of each door.

    Raises:
        InputError: naming two such nodes.

    >>> refuse_shared_addresses([Door("127.0.0.1", 1), Door("127.0.0.1", 2)], ["10.0.0.1", "10.0.0.1"])
    """
    seen: dict[str, str] = {}
    for door, node in zip(doors, nodes, strict=True):
        if (other := seen.setdefault(door.host, node)) != node:
            raise InputError(
                f"{INTERFACE}: got an interface with the same address on two nodes, {door.host} on {other} and on "
                f"{node}; expected one at which the nodes reach each other, so no loopback and no bridge of "
                f"containers: set it in the environment of each `ray start`, or leave it out there"
            )


def meet(listening: socket.socket, doors: Sequence[Door], me: int, secret: bytes) -> dict[int, socket.socket]:
    """Return a connection to each other block: opened by the later one of every pair, and answered by the other.

    Without an answer nobody could tell a block from a proxy that takes every call, as those of service meshes do.

    Args:
        listening: what :func:`open_door` gave this block.
        doors: of all blocks.
        secret: the run's, of SECRET bytes; whoever does not know it is no block.

    Raises:
        Unreachable: naming the two addresses, after MEET_SECONDS at most (GRACE_SECONDS more for those called).
    """
    deadline = time.monotonic() + MEET_SECONDS
    mine = _HELLO.pack(secret, me)
    found = {}
    with ExitStack() as held:  # nobody waits for a block that has given up
        held.enter_context(listening)
        for other, door in enumerate(doors[:me]):
            found[other] = held.enter_context(_call(door, doors[me].host, mine, deadline))
        deadline += GRACE_SECONDS
        while missing := [block for block in range(me + 1, len(doors)) if block not in found]:
            listening.settimeout(_left(deadline))
            try:
                calling, _ = listening.accept()
            except TimeoutError:
                raise Unreachable(_closed(doors[missing[0]].host, doors[me], "it never came")) from None
            who = _hear(calling, secret, HELLO_SECONDS)
            if who in missing and _say(calling, mine):
                found[who] = held.enter_context(calling)
            else:  # a stranger, such as a scanner of ports
                calling.close()
        listening.close()
        for other in range(me):  # only now, as everybody calls first
            if _hear(found[other], secret, _left(deadline)) != other:
                time.sleep(AFTER_SECONDS)
                raise Unreachable(_closed(doors[me].host, doors[other], "what took the call is not the other actor"))
        held.pop_all()
    return found


def _left(deadline: float) -> float:
    return max(0.01, deadline - time.monotonic())


def _call(door: Door, from_host: str, hello: bytes, deadline: float) -> socket.socket:
    try:
        calling = socket.create_connection((door.host, door.port), timeout=_left(deadline))
    except OSError as error:
        why = f"no answer within {MEET_SECONDS} s" if isinstance(error, TimeoutError) else str(error.strerror or error)
        raise Unreachable(_closed(from_host, door, why)) from error
    _say(calling, hello)  # where that fails, no answer will come
    return calling


def _say(calling: socket.socket, hello: bytes) -> bool:
    """Say who this is; return whether the call still stands."""
    try:
        calling.sendall(hello)
    except OSError:
        return False
    return True


def _hear(calling: socket.socket, secret: bytes, seconds: float) -> int | None:
    """Return which block is at the other end; None for a stranger, or where nothing comes."""
    calling.settimeout(seconds)
    with suppress(OSError):
        heard = calling.recv(_HELLO.size, socket.MSG_WAITALL)
        if len(heard) == _HELLO.size:
            theirs, block = _HELLO.unpack(heard)
            if hmac.compare_digest(theirs, secret):
                return int(block)
    return None


def _closed(from_host: str, door: Door, why: str) -> str:
    return (
        f"got a closed path between two nodes: {from_host} cannot open a TCP connection to {door.host}, "
        f"port {door.port} ({why}). Expected nodes that reach each other: open the ports between them in the "
        f"firewall, of which engine.ports=20000-20099 chooses a range; or, where a node has several "
        f"networks, name the interface by {INTERFACE}=INTERFACE in the environment of its `ray start`"
    )
