"""Awaitables that suspend a simulated rank's coroutine until an operation, such as a collective, has finished."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any, cast

from simdist._src.worker.program.requests import Offer, Request, Wave


@types.coroutine
def issue_wave(wave: Wave) -> Generator[Wave, tuple[Any, ...], tuple[Any, ...]]:
    """Suspend this rank until the concurrent operations in ``wave`` finish, and return one result per operation."""
    answers = yield wave
    return answers


async def issue_offer(offer: Offer) -> tuple[Any, ...] | None:
    """Ask the simulator to run a computation, such as a backward pass, for many ranks at once.

    ``offer`` describes the computation. Returns ``(result,)``, or None if the calling rank must do the work itself.
    """
    return await issue_wave(cast("Wave", offer))


async def issue_request(request: Request) -> Any:
    """Suspend the worker until one collective, message or simulated computation finishes, and return its result."""
    (answer,) = await issue_wave((request,))
    return answer
