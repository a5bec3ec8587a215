"""The handles that a script gets for its collectives and messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from simdist._src.clock.communication.descriptors import ComputeOp, ReceiveOp, SendOp
from simdist._src.extras.launcher.collectives import describe_call
from simdist._src.extras.launcher.protocol import Call, Reply, StepLimitReached
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.futures import create_callback_stream
from simdist._src.extras.launcher.rank.recorder import Entry, Lane


class Transfer:
    """A posted call, with what its first wait has to do.

    Attributes:
        entry: The recorded operations that a wait depends on, or None if nothing is sent.
        stages: The recorded collectives, of which some codecs need two.
        tag: The tag of the recorded non-blocking collective, if it is one.
        decode: The codec work that follows the transfer.
        source: For a receive that has been fetched, the sender's group rank.
        on_unequal_parts: Corrects the recording if the parts of other ranks turn out to differ in size.
    """

    def __init__(self, context: RankContext, call: Call, outputs: Sequence[Tensor]) -> None:
        self._context, self.call, self._outputs = context, call, outputs
        self.entry: Entry | None = None
        self.stages: list[Entry] = []
        self.tag: int | None = None
        self.decode: tuple[ComputeOp, ...] = ()
        self.source = -1
        self._unawaited_since: int | None = context.recorder.steps
        self.on_unequal_parts: Callable[[Transfer], None] | None = None
        context.unfetched[self.fetch] = call

    def fetch(self, timeout: float | None = None) -> bool:
        """Block until the outputs hold their values, or return False after a timeout. This takes no simulated time."""
        context, call = self._context, self.call
        if self.fetch not in context.unfetched:
            return True
        if call.op not in ("send", "receive"):
            # Scripts may rely on a group's collectives finishing in order, and wait only for the last.
            for fetch, earlier in list(context.unfetched.items()):
                precedes = earlier.number < call.number and earlier.group == call.group and earlier.op != "receive"
                if precedes and not fetch(timeout):
                    return False
        with context.meter.pause():
            if (reply := context.hub.fetch(call, self._outputs, timeout)) is Reply.TIMEOUT:
                return False
            if reply is Reply.STOP:
                self._cancel()
                raise StepLimitReached
            if isinstance(reply, int):
                self.source = reply
            elif self.on_unequal_parts is not None:
                self.on_unequal_parts(self)
        del context.unfetched[self.fetch]
        self._outputs = ()
        if self.entry is not None and call.peer is None and isinstance(op := self.entry.ops[0], ReceiveOp):
            self.entry.ops = (ReceiveOp(call.members[self.source], op.tag),)
        return True

    def _cancel(self) -> None:
        """Remove from the recording a call that belongs to the step after the last."""
        del self._context.unfetched[self.fetch]
        for entry in filter(None, (*self.stages, self.entry)):
            entry.ops, entry.action, entry.pending = (), "run", False
        self.entry = None

    def record_end(self, stream: Lane) -> None:
        """Make :attr:`entry` the end of a non-blocking collective instead of its start, by a wait on ``stream``."""
        if self.entry is not None and self.tag is not None:
            self.entry = self._context.recorder.add((), stream, [self.entry], action="wait", tag=self.tag)
            self._context.recorder.release_tag(self.tag)
            self.tag = None

    def wait(self) -> None:
        """Fetch the outputs, and make the current stream wait for the transfer."""
        recorder = self._context.recorder
        recorder.flush()
        self.fetch()
        if self.entry is None:
            return
        if self._unawaited_since not in (None, recorder.steps) and any(isinstance(x, SendOp) for x in self.entry.ops):
            self._context.notes.setdefault(
                f"the {self.call.op} at {self.call.site} is waited for in a later step, which may be mistimed: such a "
                "send never delays its sender, and a collective of direct messages ends with its own step"
            )
        self._unawaited_since = None
        self.entry.pending = False
        self.record_end(recorder.current)
        recorder.wait([self.entry])
        for op in self.decode:
            self.entry = recorder.add((op,), recorder.current)
        self.decode = ()
        if self.call.op == "barrier":
            recorder.block_host([self.entry])


class Work(dist.Work):
    """The handle of one or more transfers, whose outputs are ``result``."""

    def __init__(self, context: RankContext, transfers: Sequence[Transfer], result: Sequence[Tensor]) -> None:
        super().__init__()
        self._context, self.transfers, self._result = context, transfers, list(result)

    def wait(self, timeout: Any = None) -> bool:
        for transfer in self.transfers:
            self._context.hub.check_caller()
            if timeout and not transfer.fetch(timeout.total_seconds()):
                raise RuntimeError(f"{describe_call(transfer.call)} timed out, because another rank did not take part")
            transfer.wait()
        return True

    def is_completed(self) -> bool:
        """Wait if the other ranks can complete the work, because any other answer would depend on their speed."""
        if not self.transfers:
            return True
        if not all(transfer.fetch(0.0) for transfer in self.transfers):
            return False
        self.wait()
        self._context.recorder.block_host(transfer.entry for transfer in self.transfers if transfer.entry)
        return True

    def is_success(self) -> bool:
        """Return True without waiting, as a backend does until an error has occurred."""
        return True

    def exception(self) -> None:
        return None

    def synchronize(self) -> None:
        self.wait()

    block_current_stream = synchronize

    def result(self) -> list[Tensor]:
        self.wait()
        return self._result

    def source_rank(self) -> int:
        return self.transfers[0].source

    _source_rank = source_rank

    def get_future(self) -> torch.futures.Future[Any]:
        return self._create_future(self._result)

    def get_future_result(self) -> torch.futures.Future[Any]:
        return self._create_future(0)  # WorkResult.SUCCESS

    def _create_future(self, value: Any) -> torch.futures.Future[Any]:
        """Return a future that has its value already, and runs callbacks on a stream that waits for the transfers."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        if not self.transfers:
            future.set_result(value)
            return future
        self._context.hub.check_caller()
        with self._context.recorder.use(create_callback_stream(self._context)):
            self.wait()
            future.set_result(value)
        return future
