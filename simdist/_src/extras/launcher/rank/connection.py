"""A rank's connection to the hub."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import pickle
import threading
from collections.abc import Sequence
from multiprocessing.connection import Connection
from typing import Any, NoReturn

import torch
from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.arena import Arena
from simdist._src.extras.launcher.collectives import describe_call
from simdist._src.extras.launcher.protocol import BackgroundReply, Call, Failure, NoData, Reply, Wait
from simdist._src.extras.launcher.rank.call_sites import find_call_site
from simdist._src.extras.launcher.shapes.placeholders import fills_storage, get_value, set_value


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
        #: The input bytes of the collectives of other threads.
        self.background_bytes = 0
        self._background_numbers = itertools.count(-1, -1)
        #: The replies that one thread has received for another, by the call's number or None for the main thread.
        self._replies: dict[int | None, Any] = {}
        self._arrival = threading.Condition()
        self._is_receiving = False
        self._pid, self._thread = os.getpid(), threading.get_ident()
        # Other threads and forked processes report their failures on the same connection.
        self._sending = multiprocessing.get_context("fork").RLock()

    @property
    def is_main_thread(self) -> bool:
        """Whether the caller is the main thread of the rank's own process."""
        return threading.get_ident() == self._thread and os.getpid() == self._pid

    @property
    def is_other_thread(self) -> bool:
        """Whether the caller is any other thread of that process."""
        return threading.get_ident() != self._thread and os.getpid() == self._pid

    def check_caller(self, action: str = "communicated") -> None:
        """Fail the run unless the caller is the main thread, relative to which no other has a reproducible order."""
        if os.getpid() != self._pid:
            self.fail(f"{action} in a forked process", "that only in the rank's own process")
        if threading.get_ident() != self._thread:
            self.fail(
                f"{action} in a second thread",
                "only collectives there, and messages, the store and the handles of the main thread in that thread",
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
        return self._receive(None)

    def _receive(self, number: int | None) -> Any:
        """Return the next reply to the main thread, or that to a background call. One thread reads for all."""
        while True:
            with self._arrival:
                self._arrival.wait_for(lambda: number in self._replies or not self._is_receiving)
                if number in self._replies:
                    return self._replies.pop(number)
                self._is_receiving = True
            arrived: dict[int | None, Any] = {}
            try:
                reply = self._connection.recv()
                arrived = {reply.number: reply.reply} if isinstance(reply, BackgroundReply) else {None: reply}
            finally:
                with self._arrival:
                    self._replies.update(arrived)
                    self._is_receiving = False
                    self._arrival.notify_all()

    def post(self, call: Call, inputs: Sequence[Tensor]) -> Call:
        """Copy ``inputs`` to the arena and send ``call``; return it with its number and offset."""
        call = self._store_inputs(call._replace(number=self.posted), inputs)
        self.posted += 1
        self.send(call)
        return call

    def fetch(self, call: Call, outputs: Sequence[Tensor], timeout: float | None = None) -> int | Reply:
        """Block until ``call`` has finished, fill ``outputs``, and return the reply to the :class:`Wait`."""
        return self._fill_outputs(call, outputs, self.ask(Wait(call.number, timeout)))

    def run_in_background(self, call: Call, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        """Run a collective of another thread to its end.

        Raises:
            RuntimeError: If a member of the group has exited.
        """
        call = self._store_inputs(call._replace(number=next(self._background_numbers), is_background=True), inputs)
        self._write(call)
        if self._fill_outputs(call, outputs, self._receive(call.number)) is Reply.STOP:
            raise RuntimeError(f"{describe_call(call)} cannot end, because another rank has exited")
        with self._arrival:
            self.background_bytes += sum(x.nbytes for x in inputs) * (len(call.members) > 1)

    def _store_inputs(self, call: Call, inputs: Sequence[Tensor]) -> Call:
        dtype = getattr(torch, call.dtype)
        with self._arrival:
            offset = self._arena.allocate(max(sum(call.inputs), sum(call.outputs)) * dtype.itemsize)
        call = call._replace(offset=offset)
        for x in inputs if call.placeholder is None else ():
            self._arena.view(offset, x.numel(), dtype).view(x.shape).copy_(x.data)
            offset += x.numel() * dtype.itemsize
        return call

    def _fill_outputs(self, call: Call, outputs: Sequence[Tensor], reply: int | Reply | NoData) -> int | Reply:
        if isinstance(reply, NoData):
            for x in outputs:
                set_value(x, reply.value)
            outputs = ()
            reply = reply.reply
        elif reply in (Reply.TIMEOUT, Reply.STOP):
            return reply
        dtype = getattr(torch, call.dtype)
        offset = call.offset
        for x in outputs:
            if get_value(x) is not None and fills_storage(x):
                set_value(x, None)
            # Like a real backend, do not count as an in-place change for autograd.
            x.data.copy_(self._arena.view(offset, x.numel(), dtype).view(x.shape))
            offset += x.numel() * dtype.itemsize
        with self._arrival:
            self._arena.free(call.offset)
        return reply
