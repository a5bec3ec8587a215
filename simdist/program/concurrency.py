"""Concurrent execution of one worker's coroutines."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from simdist.program.requests import Collective, Offer, Wave
from simdist.program.suspend import issue_wave


async def together(*programs: Coroutine[Any, Any, Any], at_once: int | None = None) -> list[Any]:
    """Run coroutines concurrently and return their results in argument order, like ``asyncio.gather``.

    The coroutines' pending operations are issued together, so collectives over all matrices of a model pay latency only
    once. Their next operations are issued when all of those have completed.

    Args:
        at_once: Maximum number of active coroutines; the next one starts when one finishes. With a limit, each mesh
            axis serves one coroutine's collectives at a time, like a communicator, and the others wait their turn. If
            None, all coroutines run at once and their collectives on an axis are fused.
    """
    return await _interleave(programs, at_once, dict if at_once is None else _select_one_per_axis)


async def together_in_exchanges(*programs: Coroutine[Any, Any, Any]) -> list[Any]:
    """Run coroutines like ``asyncio.gather``, holding back cross-replica collectives until all reach one or finish.

    Independent messages between replicas are then sent at the same time, however much local work precedes each of them.
    """
    return await _interleave(programs, None, _select_local_first)


async def _interleave(
    programs: Sequence[Coroutine[Any, Any, Any]],
    at_once: int | None,
    select: Callable[[Mapping[int, Wave]], dict[int, Wave]],
) -> list[Any]:
    """Run coroutines to their results, in each turn issuing the awaited operations of those that ``select`` picks."""
    results: list[Any] = [None] * len(programs)
    waiting: dict[int, Wave] = {}

    def advance(i: int, answer: tuple[Any, ...] | None) -> None:
        try:
            waiting[i] = programs[i].send(answer)
            while isinstance(waiting[i], Offer):  # Accepting it would change which requests are issued together.
                waiting[i] = programs[i].send(None)
        except StopIteration as stop:
            waiting.pop(i, None)
            results[i] = stop.value

    started = 0
    limit = len(programs) if at_once is None else at_once
    try:
        while True:
            while started < len(programs) and len(waiting) < limit:
                advance(started, None)
                started += 1
            if not waiting:
                break
            issued = select(waiting)
            flat = await issue_wave(tuple(request for wave in issued.values() for request in wave))
            offset = 0
            for i, wave in issued.items():
                del waiting[i]
                advance(i, flat[offset : offset + len(wave)])
                offset += len(wave)
    finally:
        for program in programs:
            program.close()
    return results


def _select_local_first(waiting: Mapping[int, Wave]) -> dict[int, Wave]:
    """Pick the coroutines to resume: those awaiting a collective within the replica, else those computing, else all."""

    def rank(wave: Wave) -> int:
        axes = {request.axis.name for request in wave if isinstance(request, Collective)}
        return 2 if "replicas" in axes else 0 if axes else 1

    first = min(map(rank, waiting.values()))
    return {i: wave for i, wave in sorted(waiting.items()) if rank(wave) == first}


def _select_one_per_axis(waiting: Mapping[int, Wave]) -> dict[int, Wave]:
    """Select waiting coroutines, first come first served, so that no two have collectives on the same mesh axis."""
    busy: set[str] = set()
    chosen = {}
    for i, wave in waiting.items():
        axes = {request.axis.name for request in wave if isinstance(request, Collective)}
        if busy.isdisjoint(axes):
            chosen[i] = wave
            busy |= axes
    return chosen
