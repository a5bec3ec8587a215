"""Tensor exchange between processes over one TCP connection per pair of processes, without a coordinator."""

from __future__ import annotations

import select
import socket
import struct
import sys
from collections.abc import Collection, Mapping, Sequence

from torch import Tensor

from simdist._src.engines.ipc.base import Exchange, TensorSpec
from simdist._src.engines.ipc.desync_check import HEADER_BYTES, WaveHeader
from simdist._src.engines.ipc.message_buffers import IncomingMessage, pack_messages
from simdist._src.engines.ipc.rendezvous import PeerDisconnectedError
from simdist._src.worker.program.state_serialization import CPU

#: Timeout for waiting on another block. It is long because paced transfers can be slow.
PEER_TIMEOUT_SECONDS = 3600

#: TCP keep-alive: idle seconds before the first probe, seconds between probes, and failed probes before giving up.
_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 6}
#: Timeout for sent data to be acknowledged.
ACK_TIMEOUT_SECONDS = 45
_POLL_SECONDS = 1
#: Fields of Linux's ``struct tcp_info``: unanswered retransmissions, unanswered probes and ms since the last ACK.
_TCP_INFO = struct.Struct("2xBB52xI")

#: Maximum number of buffers per ``sendmsg`` call (IOV_MAX is 1024).
_MAX_BUFFERS = 512


def set_tcp_options(connection: socket.socket) -> None:
    """Make a connection send small messages at once, and fail if the other node stops responding."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE_OPTIONS.items():
        if hasattr(socket, name):  # Not available on every platform
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class SocketExchange(Exchange):
    """A TCP transport that sends one message per pair of processes for all collectives that are issued together.

    Each message is a :class:`WaveHeader` followed by a body whose size both sides know in advance.

    Args:
        connections: A socket to every other process (see :func:`simdist._src.engines.ipc.rendezvous.connect_peers`).
    """

    def __init__(self, blocks: Sequence[range], me: int, connections: Mapping[int, socket.socket]) -> None:
        self.blocks = blocks
        self.me = me
        self._connections = connections
        self._hosts = {block: _peer_host(block, connection) for block, connection in connections.items()}
        for connection in connections.values():
            connection.setblocking(False)
            set_tcp_options(connection)

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[TensorSpec]], topic: WaveHeader
    ) -> dict[int, list[Tensor]]:
        messages = {block: IncomingMessage(specs, CPU) for block, specs in incoming.items()}
        self._transfer(
            pack_messages(outgoing, CPU), {block: message.buffers for block, message in messages.items()}, topic
        )
        return {block: message.unpack() for block, message in messages.items()}

    def barrier(self, topic: WaveHeader) -> None:
        self._transfer(dict.fromkeys(self._connections, ()), dict.fromkeys(self._connections, ()), topic)

    def _transfer(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[Tensor]], topic: WaveHeader
    ) -> None:
        """Send and fill byte buffers concurrently, since all processes would deadlock if each sent first."""
        header = memoryview(topic.to_bytes())
        to_send = {block: [header, *(x.numpy().data for x in buffers)] for block, buffers in outgoing.items()}
        to_receive = {block: _Arrival(buffers) for block, buffers in incoming.items()}
        while to_send or to_receive:
            progressed = False
            for block in list(to_send):
                progressed |= self._send(block, to_send[block])
                if not to_send[block]:
                    del to_send[block]
            for block in list(to_receive):
                progressed |= self._receive(block, to_receive[block], topic)
                if not to_receive[block].left:
                    del to_receive[block]
            if not progressed:
                self._wait(to_send.keys(), to_receive.keys())

    def _send(self, block: int, parts: list[memoryview]) -> bool:
        """Send as much as the socket accepts and return whether any progress was made."""
        try:
            sent = self._connections[block].sendmsg(parts[:_MAX_BUFFERS])
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._disconnect_error(block, error.strerror) from error
        while parts and sent >= len(parts[0]):
            sent -= len(parts.pop(0))
        if sent:
            parts[0] = parts[0][sent:]
        return True

    def _receive(self, block: int, arrival: _Arrival, topic: WaveHeader) -> bool:
        """Read the available bytes and return whether any progress was made."""
        try:
            nbytes = self._connections[block].recv_into(arrival.left[0])
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._disconnect_error(block, error.strerror) from error
        if nbytes == 0:
            raise self._disconnect_error(block, "it closed the connection")
        arrival.left[0] = arrival.left[0][nbytes:]
        if not arrival.left[0]:
            arrival.left.pop(0)
            if not arrival.header_received:
                # Check the header before waiting for a body that a diverged peer may never send.
                arrival.header_received = True
                topic.check_matches(bytes(arrival.topic), self.blocks[self.me], self.blocks[block])
        return True

    def _wait(self, to_send: Collection[int], to_receive: Collection[int]) -> None:
        """Block until a socket is ready to send or receive."""
        poller = select.poll()
        for block in {*to_send, *to_receive}:
            events = (select.POLLOUT if block in to_send else 0) | (select.POLLIN if block in to_receive else 0)
            poller.register(self._connections[block], events)
        for _ in range(0, PEER_TIMEOUT_SECONDS, _POLL_SECONDS):
            if poller.poll(_POLL_SECONDS * 1000):
                return
            for block, connection in self._connections.items():
                if _peer_unresponsive(connection):
                    raise self._disconnect_error(block, f"its machine has not answered for {ACK_TIMEOUT_SECONDS} s")
        raise self._disconnect_error(min({*to_send, *to_receive}), f"nothing received for {PEER_TIMEOUT_SECONDS} s")

    def _disconnect_error(self, block: int, why: object) -> PeerDisconnectedError:
        return PeerDisconnectedError(f"lost connection to actor {block} on {self._hosts[block]} ({why})")


def _peer_unresponsive(connection: socket.socket) -> bool:
    """Return whether the peer's machine has stopped acknowledging data. Always False outside Linux.

    Keep-alive is inactive while data is in flight, and the kernel retransmits for about 15 minutes.
    ``TCP_USER_TIMEOUT`` is unsuitable because it would also disconnect a peer that computes for a long time before it
    reads.
    """
    if sys.platform != "linux":
        return False
    *tries, since = _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return bool(max(tries) >= 3 and since >= ACK_TIMEOUT_SECONDS * 1000)


def _peer_host(block: int, connection: socket.socket) -> str:
    try:
        return str(connection.getpeername()[0])
    except OSError as error:  # Already disconnected
        raise PeerDisconnectedError(f"lost connection to actor {block} ({error.strerror})") from error


class _Arrival:
    """A partially received message.

    Attributes:
        left: The buffers that remain to be filled.
        header_received: Whether the header has been received.
    """

    def __init__(self, buffers: Sequence[Tensor]) -> None:
        self.topic = bytearray(HEADER_BYTES)
        self.header_received = False
        self.left = [memoryview(self.topic), *(x.numpy().data for x in buffers)]
