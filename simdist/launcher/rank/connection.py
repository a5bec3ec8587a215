"""A rank's connection to the hub."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import threading
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any, NoReturn

import torch
from torch import Tensor

from simdist.errors import ProgramError
from simdist.launcher.arena import Arena
from simdist.launcher.protocol import Call, Failure, NoData, Reply, Wait
from simdist.launcher.rank.call_sites import find_call_site
from simdist.launcher.shapes.placeholders import fills_storage, get_value, set_value


class HubConnection:
    """Sends a rank's calls to the hub: inputs are copied when a call is posted, and outputs when it is fetched."""

    def __init__(self, connection: Connection, arena: Arena) -> None:
        self.connect(connection, arena)

    def connect(self, connection: Connection, arena: Arena) -> None:
        """Make the calling process and thread the rank at the other end of ``connection``."""
        self._connection = connection
        self._arena = arena
        #: The number of collectives and messages so far.
        self.posted = 0
        self._pid, self._thread = os.getpid(), threading.get_ident()
        # Other threads and forked processes report their failures on the same connection.
        self._sending = multiprocessing.get_context("fork").RLock()

    @property
    def is_main_thread(self) -> bool:
        """Whether the caller is the main thread of the rank's own process."""
        return threading.get_ident() == self._thread and os.getpid() == self._pid

    def check_caller(self, action: str = "communicated") -> None:
        """Fail the run unless the caller is the main thread, relative to which no other has a reproducible order."""
        if os.getpid() != self._pid:
            self.fail(f"{action} in a forked process", "that only in the rank's own process")
        if threading.get_ident() != self._thread:
            self.fail(
                f"{action} in a second thread",
                "that only in the main thread. Overlap communication with async_op=True, and replace "
                "torch.distributed.checkpoint.async_save by save",
            )

    def fail(self, action: str, expected: str) -> NoReturn:
        """Raise a ProgramError for something that cannot be counted, and fail the run even if the script catches it."""
        line = find_call_site("forward").line
        error = f"{action}{f' at {line}' if line else ''}, which simdist cannot count; expected {expected}"
        self._write(Failure(error))
        raise ProgramError(f"the script {error}")

    def abandon(self, reason: str) -> NoReturn:
        """Fail the run and exit without a traceback, because the script is not at fault."""
        self._write(Failure(reason))
        raise SystemExit(reason)

    def send(self, message: Any) -> None:
        """Send a message that has no reply. A forked process has no steps or exit to report, and sends nothing."""
        if os.getpid() == self._pid:
            self.check_caller("ended a step")
            self._write(message)

    def _write(self, message: Any) -> None:
        data = pickle.dumps(message)  # Connection.send() would build a pickler for every message
        with self._sending:
            self._connection.send_bytes(data)

    def ask(self, message: Any) -> Any:
        """Send a message and block until the hub replies."""
        self.check_caller()
        self._write(message)
        return self._connection.recv()

    def post(self, call: Call, inputs: Sequence[Tensor]) -> Call:
        """Copy ``inputs`` to the arena and send ``call``; return it with its number and offset."""
        dtype = getattr(torch, call.dtype)
        offset = self._arena.allocate(max(sum(call.inputs), sum(call.outputs)) * dtype.itemsize)
        call = call._replace(number=self.posted, offset=offset)
        self.posted += 1
        for x in inputs if call.placeholder is None else ():
            self._arena.view(offset, x.numel(), dtype).view(x.shape).copy_(x.data)
            offset += x.numel() * dtype.itemsize
        self.send(call)
        return call

    def fetch(self, call: Call, outputs: Sequence[Tensor], timeout: float | None = None) -> int | Reply:
        """Block until ``call`` has finished, fill ``outputs``, and return the reply to the :class:`Wait`."""
        reply: int | Reply | NoData = self.ask(Wait(call.number, timeout))
        if isinstance(reply, NoData):
            for x in outputs:
                set_value(x, reply.value)
            reply, outputs = reply.reply, ()
        elif reply in (Reply.TIMEOUT, Reply.STOP):
            return reply
        dtype, offset = getattr(torch, call.dtype), call.offset
        for x in outputs:
            if get_value(x) is not None and fills_storage(x):
                set_value(x, None)
            # Like a real backend, do not count as an in-place change for autograd.
            x.data.copy_(self._arena.view(offset, x.numel(), dtype).view(x.shape))
            offset += x.numel() * dtype.itemsize
        self._arena.free(call.offset)
        return reply
