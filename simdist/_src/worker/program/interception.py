"""Replacement of some of a coroutine's requests by coroutines that issue other requests."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, cast

import torch

from simdist._src.worker.program.concurrency import together
from simdist._src.worker.program.requests import Collective, Compute, Offer, Request
from simdist._src.worker.program.suspend import issue_offer, issue_request, issue_wave
from simdist._src.worker.program.transfer_labels import cached_label


async def intercept[T](
    coroutine: Coroutine[Any, Any, T],
    replace_request: Callable[[Request], Coroutine[Any, Any, Any] | None],
    replace_offer: Callable[[Offer], Offer],
) -> T:
    """Run ``coroutine``, passing on its requests and offers, and return its result.

    Args:
        replace_request: Returns a coroutine whose result answers the request, or None to issue the request itself.
            The replacements of one wave run concurrently with its other requests.
        replace_offer: Returns the offer to make instead.
    """
    answers: tuple[Any, ...] | None = None
    with closing(coroutine):
        while True:
            try:
                wave = coroutine.send(answers)
            except StopIteration as stop:
                return cast("T", stop.value)
            if isinstance(wave, Offer):
                answers = await issue_offer(replace_offer(wave))
            elif any(replacements := [replace_request(request) for request in wave]):
                pairs = zip(replacements, wave, strict=True)
                answers = tuple(await together(*(other or issue_request(request) for other, request in pairs)))
            else:
                answers = await issue_wave(wave)


def is_device_compute(request: Request) -> bool:
    """Return whether a request is for the time of kernels."""
    return isinstance(request, Compute) and request.work != "host_copy"


async def insert_compute[T](
    coroutine: Coroutine[Any, Any, T], list_requests: Callable[[int, Sequence[Any] | None], Sequence[Compute]]
) -> T:
    """Run ``coroutine`` with other requests for compute than its own, and return its result.

    Args:
        list_requests: Returns those that precede the wave of collectives with the given index. Diagnostics have no
            index. At the end, it gets the number of waves, and instead of None the requests that were held back.
    """
    answers: tuple[Any, ...] | None = None
    held: list[Request] = []
    index = 0
    with closing(coroutine):
        while True:
            try:
                wave = coroutine.send(answers)
            except StopIteration as stop:
                result = cast("T", stop.value)
                break
            if isinstance(wave, Offer):
                answers = await issue_offer(wave)
                continue
            if any(isinstance(request, Collective) and not request.label.free for request in wave):
                if requests := list_requests(index, None):
                    await issue_wave(tuple(requests))
                index += 1
            held += filter(is_device_compute, wave)
            others = tuple(request for request in wave if not is_device_compute(request))
            remaining = iter(await issue_wave(others) if others else ())
            answers = tuple(None if is_device_compute(request) else next(remaining) for request in wave)
    if requests := list_requests(index, held):
        await issue_wave(tuple(requests))
    return result


async def split_requests(
    batches: Sequence[tuple[Coroutine[Any, Any, None], Sequence[str]]], order: Sequence[str]
) -> None:
    """Run coroutines on batches of tensors concurrently, and issue their requests once for each tensor.

    Args:
        batches: Each coroutine with the names of its tensors, which are stacked along dimension 0 if there are several.
            It awaits one collective or computation at a time, whose label begins with the first name.
        order: All names, in the order of their requests within a wave.
    """
    answers: dict[int, Any] = dict.fromkeys(range(len(batches)))
    with ExitStack() as stack:
        for coroutine, _ in batches:
            stack.callback(coroutine.close)
        while True:
            requests: dict[str, Request] = {}
            for index in [*answers]:
                coroutine, names = batches[index]
                with suppress(StopIteration):
                    (request,) = coroutine.send(answers.pop(index))
                    requests.update(zip(names, _split(request, names), strict=True))
            if not (issued := [name for name in order if name in requests]):
                return
            results = dict(zip(issued, await issue_wave(tuple(requests[name] for name in issued)), strict=True))
            for index, (_, names) in enumerate(batches):
                if parts := [results.pop(name) for name in names if name in results]:
                    answers[index] = (parts[0] if len(parts) == 1 or parts[0] is None else torch.stack(parts),)


def _split(request: Any, names: Sequence[str]) -> Iterator[Request]:
    suffix = request.label.tensor.removeprefix(names[0])
    for index, name in enumerate(names):
        fields = vars(request) | {"label": cached_label(**vars(request.label) | {"tensor": name + suffix})}
        if "tensor" in fields and len(names) > 1:
            fields["tensor"] = request.tensor[index]
        yield type(request)(**fields)
