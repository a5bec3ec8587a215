"""The primitives through which a worker program suspends and passes requests to its engine."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any, cast

from simdist.program.requests import Offer, Request, Wave


@types.coroutine
def issue_wave(wave: Wave) -> Generator[Wave, tuple[Any, ...], tuple[Any, ...]]:
    """Issue several requests concurrently and return their results, in order, once all have completed."""
    answers = yield wave
    return answers


async def issue_offer(offer: Offer) -> tuple[Any, ...] | None:
    """Offer work to the engine in place of a wave, and return ``(result,)``, or None if the engine declines."""
    return await issue_wave(cast("Wave", offer))


async def issue_request(request: Request) -> Any:
    """Issue one request and wait for its result."""
    (answer,) = await issue_wave((request,))
    return answer
