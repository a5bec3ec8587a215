"""The awaitables with which a simulated worker yields collectives and other operations to the loop that runs it."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any, cast

from simdist.program.requests import Offer, Request, Wave


@types.coroutine
def issue_wave(wave: Wave) -> Generator[Wave, tuple[Any, ...], tuple[Any, ...]]:
    """Suspend the worker until the engine has executed ``wave``, a tuple of concurrent operations such as collectives.

    Returns one result per operation.
    """
    answers = yield wave
    return answers


async def issue_offer(offer: Offer) -> tuple[Any, ...] | None:
    """Ask the engine that runs the workers to do ``offer``, such as a backward pass, jointly for many workers.

    Returns ``(result,)``, or None if the engine declines and the worker must do the work itself.
    """
    return await issue_wave(cast("Wave", offer))


async def issue_request(request: Request) -> Any:
    """Suspend the worker until one collective, message or simulated computation finishes, and return its result."""
    (answer,) = await issue_wave((request,))
    return answer
