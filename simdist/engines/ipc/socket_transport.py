"""Exchange between blocks in different processes: a TCP connection for each pair, without a coordinator."""

from __future__ import annotations

import select
import socket
import struct
import sys
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from simdist.engines.ipc.base import Exchange, Like
from simdist.engines.ipc.desync_check import SIZE, Topic
from simdist.engines.ipc.rendezvous import Parted

#: how long a block waits for another: paced transfers can be slow, but a block that never comes must not hang for ever
PATIENCE_SECONDS = 3600

#: of a connection on which nothing comes: seconds until the other machine is asked for a sign of life, between two
#: questions, and how many stay unanswered before it is given up
_ALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 6}
#: as long may what was sent stay unacknowledged, and so often that is looked at
SILENCE_SECONDS, _LOOK_SECONDS = 45, 1
#: of Linux's ``struct tcp_info``: unanswered retransmissions and probes, and milliseconds since an acknowledgement
_TCP_INFO = struct.Struct("2xBB52xI")

#: buffers that one call of the system takes (IOV_MAX is 1024)
_AT_ONCE = 512


class SocketExchange(Exchange):
    """One flat message per pair of blocks and wave, whose size is known on both sides, after its topic.

    Args:
        connections: to each other block (see :func:`simdist.engines.ipc.rendezvous.meet`).
    """

    def __init__(self, blocks: Sequence[range], me: int, connections: Mapping[int, socket.socket]) -> None:
        self.blocks = blocks
        self.me = me
        self._connections = connections
        self._hosts = {block: _other_end(block, connection) for block, connection in connections.items()}
        for connection in connections.values():
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _ALIVE.items():
                if hasattr(socket, name):  # not everywhere
                    connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def swap(
        self, outgoing: Mapping[int, Sequence[Tensor]], incoming: Mapping[int, Sequence[Like]], topic: Topic
    ) -> dict[int, list[Tensor]]:
        sizes = {block: sum(like.nbytes for like in likes) for block, likes in incoming.items()}
        arrived = self._carry(outgoing, sizes, topic)
        return {block: _unpack(arrived[block], likes) for block, likes in incoming.items()}

    def meet(self, topic: Topic) -> None:
        self._carry(dict.fromkeys(self._connections, ()), dict.fromkeys(self._connections, 0), topic)

    def _carry(
        self, outgoing: Mapping[int, Sequence[Tensor]], sizes: Mapping[int, int], topic: Topic
    ) -> dict[int, Tensor]:
        """Send and receive at the same time, as nobody could go on if all sent first."""
        word = memoryview(topic.encoded())
        to_send = {block: [word, *(_as_bytes(x) for x in tensors if x.numel())] for block, tensors in outgoing.items()}
        arriving = {block: _Arrival(size) for block, size in sizes.items()}
        to_come = dict(arriving)
        while to_send or to_come:
            moved = False
            for block in list(to_send):
                moved |= self._send(block, to_send[block])
                if not to_send[block]:
                    del to_send[block]
            for block in list(to_come):
                moved |= self._receive(block, to_come[block], topic)
                if not to_come[block].left:
                    del to_come[block]
            if not moved:
                self._wait(to_send.keys(), to_come.keys())
        return {block: arrival.body for block, arrival in arriving.items()}

    def _send(self, block: int, parts: list[memoryview]) -> bool:
        """Send as much as the system takes; return whether that was anything."""
        try:
            sent = self._connections[block].sendmsg(parts[:_AT_ONCE])
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._parted(block, error.strerror) from error
        while parts and sent >= len(parts[0]):
            sent -= len(parts.pop(0))
        if sent:
            parts[0] = parts[0][sent:]
        return True

    def _receive(self, block: int, arrival: _Arrival, topic: Topic) -> bool:
        """Take what has come; return whether that was anything."""
        try:
            came = self._connections[block].recv_into(arrival.left[0])
        except BlockingIOError:
            return False
        except OSError as error:
            raise self._parted(block, error.strerror) from error
        if came == 0:
            raise self._parted(block, "it has closed the connection")
        arrival.left[0] = arrival.left[0][came:]
        if not arrival.left[0]:
            arrival.left.pop(0)
            if not arrival.told:
                # first: what does not fit together must not be waited for
                arrival.told = True
                topic.compare(bytes(arrival.topic), self.blocks[self.me], self.blocks[block])
        return True

    def _wait(self, to_send: Collection[int], to_come: Collection[int]) -> None:
        """Wait until something can be sent or has come."""
        waiting = select.poll()
        for block in {*to_send, *to_come}:
            events = (select.POLLOUT if block in to_send else 0) | (select.POLLIN if block in to_come else 0)
            waiting.register(self._connections[block], events)
        for _ in range(0, PATIENCE_SECONDS, _LOOK_SECONDS):
            if waiting.poll(_LOOK_SECONDS * 1000):
                return
            for block, connection in self._connections.items():
                if _unanswered(connection):
                    raise self._parted(block, f"its machine has not answered for {SILENCE_SECONDS} s")
        raise self._parted(min({*to_send, *to_come}), f"nothing came for {PATIENCE_SECONDS} s")

    def _parted(self, block: int, why: object) -> Parted:
        return Parted(f"lost touch with actor {block} on {self._hosts[block]} ({why})")


def _unanswered(connection: socket.socket) -> bool:
    """Whether the other machine has long been asked in vain; only Linux tells.

    Keep-alive rests while data is under way, and the system sends that again for a quarter of an hour.
    ``TCP_USER_TIMEOUT`` would also end a connection to a block that merely computes for long before it reads.
    """
    if sys.platform != "linux":
        return False
    *tries, since = _TCP_INFO.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    return bool(max(tries) >= 3 and since >= SILENCE_SECONDS * 1000)


def _other_end(block: int, connection: socket.socket) -> str:
    try:
        return str(connection.getpeername()[0])
    except OSError as error:  # not connected any more
        raise Parted(f"lost touch with actor {block} ({error.strerror})") from error


class _Arrival:
    """A message on its way.

    Attributes:
        left: what is still to be filled.
        told: whether the topic has come.
    """

    def __init__(self, nbytes: int) -> None:
        self.topic = bytearray(SIZE)
        self.body = torch.empty(nbytes, dtype=torch.uint8)
        self.told = False
        self.left = [memoryview(self.topic)]
        if nbytes:
            self.left.append(self.body.numpy().data)


def _as_bytes(x: Tensor) -> memoryview:
    # clone() gives a fresh dense layout; views with odd strides or offsets cannot be reinterpreted as bytes
    flat = x.detach().to("cpu").clone(memory_format=torch.contiguous_format).reshape(-1).view(torch.uint8)
    return flat.numpy().data


def _unpack(buffer: Tensor, likes: Sequence[Like]) -> list[Tensor]:
    result, at = [], 0
    for like in likes:
        # clone: a slice at an odd offset is not aligned for wider numbers
        arrived = buffer[at : at + like.nbytes].clone().view(like.dtype).reshape(like.shape)
        result.append(arrived.to(like.device))
        at += like.nbytes
    return result
