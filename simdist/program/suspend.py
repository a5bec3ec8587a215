"""The primitives by which a worker's coroutine suspends and hands operations to the engine that executes it."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any, cast

from simdist.program.requests import Offer, Request, Wave


@types.coroutine
def issue_wave(wave: Wave) -> Generator[Wave, tuple[Any, ...], tuple[Any, ...]]:
    """Suspend the worker until several concurrent operations, such as collectives, finish; return their results."""
    answers = yield wave
    return answers


async def issue_offer(offer: Offer) -> tuple[Any, ...] | None:
    """Ask the execution engine to do work that workers can share; return ``(result,)``, or None if it declines."""
    return await issue_wave(cast("Wave", offer))


async def issue_request(request: Request) -> Any:
    """Suspend the worker until one collective, message or simulated computation finishes, and return its result."""
    (answer,) = await issue_wave((request,))
    return answer
