"""The handles that a script gets for its collectives and messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from simdist.communication.descriptors import ComputeOp, ReceiveOp
from simdist.launcher.protocol import Call
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.recorder import Entry, Lane


class Transfer:
    """A posted call, with what its first wait has to do.

    Attributes:
        entry: The recorded operations that a wait depends on, or None if nothing is sent.
        tag: The tag of the recorded non-blocking collective, if it is one.
        decode: The codec work that follows the transfer.
        source: For a receive that has been fetched, the sender's group rank.
    """

    def __init__(self, context: RankContext, call: Call, outputs: Sequence[Tensor]) -> None:
        self._context, self._call, self._outputs = context, call, outputs
        self.entry: Entry | None = None
        self.tag: int | None = None
        self.decode: tuple[ComputeOp, ...] = ()
        self.source = -1
        context.unfetched[self.fetch] = call

    def fetch(self) -> None:
        """Block until the outputs hold their values. This takes no simulated time."""
        context, call = self._context, self._call
        if self.fetch not in context.unfetched:
            return
        if call.op not in ("send", "receive"):
            # Scripts may rely on a group's collectives finishing in order, and wait only for the last.
            for fetch, earlier in list(context.unfetched.items()):
                if earlier.number < call.number and earlier.group == call.group and earlier.op != "receive":
                    fetch()
        del context.unfetched[self.fetch]
        with context.meter.pause():
            self.source, self._outputs = context.hub.fetch(call, self._outputs), ()
        if self.entry is not None and call.peer is None and isinstance(op := self.entry.ops[0], ReceiveOp):
            self.entry.ops = (ReceiveOp(call.members[self.source], op.tag),)

    def wait(self) -> None:
        """Fetch the outputs, and make the current stream wait for the transfer."""
        recorder = self._context.recorder
        recorder.flush()
        self.fetch()
        if self.entry is None:
            return
        self.entry.pending = False
        if self.tag is not None:
            self.entry = recorder.add((), recorder.current, [self.entry], action="wait", tag=self.tag)
            recorder.release_tag(self.tag)
            self.tag = None
        recorder.wait([self.entry])
        for op in self.decode:
            self.entry = recorder.add((op,), recorder.current)
        self.decode = ()


class Work(dist.Work):
    """The handle of one or more transfers, whose outputs are ``result``."""

    def __init__(self, context: RankContext, transfers: Sequence[Transfer], result: Sequence[Tensor]) -> None:
        super().__init__()
        self._context, self.transfers, self._result = context, transfers, list(result)

    def wait(self, timeout: Any = None) -> bool:
        for transfer in self.transfers:
            transfer.wait()
        return True

    def is_completed(self) -> bool:
        """Wait and return True, because any other answer would depend on the speed of this machine."""
        return self.wait()

    is_success = is_completed

    def synchronize(self) -> None:
        self.wait()

    def result(self) -> list[Tensor]:
        self.wait()
        return self._result

    def source_rank(self) -> int:
        return self.transfers[0].source

    _source_rank = source_rank

    def get_future(self) -> CompletedFuture:
        """Return a future that has its value already, and runs callbacks on a stream that waits for the transfer."""
        context, stream = self._context, Lane("callback")
        with context.recorder.use(stream):
            self.wait()
        if context.meter.purpose == "backward":
            context.backward_streams.append(stream)
        return CompletedFuture(context, stream, self._result)


class CompletedFuture(torch.futures.Future[Any]):
    """A future whose value exists at once, but in simulated time only when ``stream`` has finished."""

    def __init__(self, context: RankContext, stream: Lane, value: Any) -> None:
        super().__init__()
        self._context, self._stream = context, stream
        self.set_result(value)

    def wait(self) -> Any:
        self._context.recorder.wait(self._context.recorder.mark(self._stream))
        return super().wait()

    value = wait

    def then(self, callback: Callable[[torch.futures.Future[Any]], Any]) -> CompletedFuture:
        with self._context.recorder.use(self._stream):
            return CompletedFuture(self._context, self._stream, callback(self))

    def add_done_callback(self, callback: Callable[[torch.futures.Future[Any]], None]) -> None:
        self.then(callback)
