"""The primitives through which a worker program suspends and passes requests to its engine."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any

from simdist.program.requests import Offer, Request, Wave


@types.coroutine
def issue_wave(wave: Wave) -> Generator[Wave, tuple[Any, ...], tuple[Any, ...]]:
    """Issue several requests concurrently and return their results, in order, once all have completed."""
    answers = yield wave
    return answers


@types.coroutine
def issue_offer(offer: Offer) -> Generator[Offer, tuple[Any] | None, tuple[Any] | None]:
    """Offer work to the engine and return ``(result,)``, or None if the engine declines."""
    answer = yield offer
    return answer


async def issue_request(request: Request) -> Any:
    """Issue one request and wait for its result."""
    (answer,) = await issue_wave((request,))
    return answer
