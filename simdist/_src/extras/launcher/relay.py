"""The link between the host that runs the hub and a host that relays the messages of its own ranks to it."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.block import LocalRank
from simdist._src.extras.launcher.protocol import Call, Exit

#: Stands for the tensor of the link's previous frame, so that a result that several ranks share is sent once.
_REPEATED = "repeated"


class HostLink:
    """One end of a connection between two hosts. A frame holds a rank, a message, and optionally a flat tensor.

    A thread does the sending, because two hosts that send large tensors to each other would otherwise block forever.
    Create the link after the ranks are forked.

    Attributes:
        ranks: The ranks of the relaying host.
        closed: Whether the other host is known to be gone.
    """

    def __init__(self, connection: Connection, ranks: range) -> None:
        self.connection, self.ranks, self.closed = connection, ranks, False
        self._frames: SimpleQueue[tuple[int, Any, Tensor | None]] = SimpleQueue()
        self._received: Tensor | None = None
        threading.Thread(target=self._write_frames, daemon=True).start()

    def send(self, rank: int, message: Any, data: Tensor | None = None) -> None:
        """Queue a frame without blocking. ``data`` must not change until the other host has received it."""
        self._frames.put((rank, message, data))

    def receive(self) -> Iterator[tuple[int, Any, Tensor | None]]:
        """Yield the next frame. If the other host is gone, yield an :class:`Exit` for each of :attr:`ranks` instead."""
        try:
            rank, message, layout = self.connection.recv()
            if layout not in (None, _REPEATED):
                self._received = self._read_tensor(*layout)
        except EOFError, OSError:
            self.closed = True
            lost = Exit("lost the host process, perhaps for lack of memory, or the connection to its node")
            yield from ((rank, lost, None) for rank in self.ranks)
        else:
            yield rank, message, None if layout is None else self._received

    def _read_tensor(self, numel: int, dtype: torch.dtype) -> Tensor:
        data = torch.empty(numel, dtype=dtype)
        rest = _view_bytes(data)
        while rest:
            if not (count := os.readv(self.connection.fileno(), [rest])):
                raise EOFError
            rest = rest[count:]
        return data

    def _write_frames(self) -> None:
        previous: Tensor | None = None
        with suppress(OSError):  # receive() reports a broken connection
            while True:
                rank, message, data = self._frames.get()
                if data is None or data is previous:
                    self.connection.send((rank, message, None if data is None else _REPEATED))
                    continue
                previous, rest = data, _view_bytes(data.contiguous())
                self.connection.send((rank, message, (len(data), data.dtype)))
                while rest:
                    rest = rest[os.write(self.connection.fileno(), rest) :]


@dataclass(frozen=True)
class RemoteRank:
    """A rank of a relaying host, as a :class:`simdist._src.extras.launcher.hub.RankPort`."""

    rank: int
    link: HostLink

    def write(self, call: Call, output: Tensor) -> None:
        self.link.send(self.rank, call, output)

    def reply(self, value: Any) -> None:
        self.link.send(self.rank, value)


def deliver_frame(link: HostLink, ranks: Sequence[LocalRank]) -> None:
    """On a relaying host, pass the hub's next output or reply on to its rank."""
    for rank, message, output in link.receive():
        if link.closed:
            return
        port = ranks[link.ranks.index(rank)]
        if output is None:
            port.reply(message)
        else:
            port.write(message, output)


def _view_bytes(data: Tensor) -> memoryview:
    """Return the memory of a flat, contiguous tensor of any dtype."""
    # A tensor with fewer than two elements counts as contiguous with any stride, but view() needs a stride of 1.
    return data.as_strided(data.shape, (1,)).view(torch.uint8).numpy().data
