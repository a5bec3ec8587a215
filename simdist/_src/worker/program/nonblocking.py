"""Non-blocking collectives, which overlap with the following computation and may span steps."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import closing
from typing import Any, NamedTuple

from simdist._src.worker.program.requests import HandleEvent
from simdist._src.worker.program.suspend import issue_request


class Handle(NamedTuple):
    """A transfer in flight. It is plain data, so it may stay in a worker's state across steps and checkpoints.

    Attributes:
        tag: Identifies the transfer among those in flight.
        value: The result, which a program must only read through :meth:`wait`.
    """

    tag: int
    value: Any

    async def wait(self) -> Any:
        """Block until the transfer has finished in simulated time, and return its result."""
        await issue_request(HandleEvent("wait", self.tag))
        return self.value


async def begin_transfer(transfer: Coroutine[Any, Any, Any], tag: int = 0) -> Handle:
    """Start the collectives of ``transfer`` without blocking; see :meth:`.Worker.begin`."""
    with closing(transfer):  # avoids a "never awaited" warning if the run ends first
        await issue_request(HandleEvent("begin", tag))
        value = await transfer
    await issue_request(HandleEvent("detach", tag))
    return Handle(tag, value)
