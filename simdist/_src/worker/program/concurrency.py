"""Equivalents of ``asyncio.gather``, with which one simulated worker runs several collectives concurrently."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from simdist._src.worker.program.requests import Collective, Offer, Wave
from simdist._src.worker.program.suspend import issue_wave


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
    """Run coroutines like ``asyncio.gather``, but issue their collectives on the data-parallel axis together.

    Each such collective waits until every other coroutine has reached one or finished, so that all are sent at once.
    """
    return await _interleave(programs, None, _select_local_first)


async def _interleave(
    programs: Sequence[Coroutine[Any, Any, Any]],
    at_once: int | None,
    select: Callable[[Mapping[int, Wave]], dict[int, Wave]],
) -> list[Any]:
    """Run the coroutines ``programs`` concurrently, at most ``at_once`` at a time, and return their results in order.

    ``select`` takes the operations that each coroutine awaits, by coroutine index, and returns the entries to run next.
    """
    results: list[Any] = [None] * len(programs)
    waiting: dict[int, Wave] = {}

    def advance(i: int, answer: tuple[Any, ...] | None) -> None:
        try:
            waiting[i] = programs[i].send(answer)
            while isinstance(waiting[i], Offer):  # Decline it: shared work would change which operations overlap.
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
    """Choose which ``waiting`` coroutines (index -> awaited operations) run next, delaying cross-replica collectives.

    Coroutines that await collectives, but none on the ``replicas`` axis, have top priority. Coroutines that await no
    collective come second. Only the coroutines with the highest priority present are returned.
    """

    def rank(wave: Wave) -> int:
        axes = {request.axis.name for request in wave if isinstance(request, Collective)}
        return 2 if "replicas" in axes else 0 if axes else 1

    first = min(map(rank, waiting.values()))
    return {i: wave for i, wave in sorted(waiting.items()) if rank(wave) == first}


def _select_one_per_axis(waiting: Mapping[int, Wave]) -> dict[int, Wave]:
    """Choose which ``waiting`` coroutines (index -> awaited operations) run next, at most one per process group.

    They are considered in order. One is left out if any group that it needs is used by one already chosen.
    """
    busy: set[str] = set()
    chosen = {}
    for i, wave in waiting.items():
        axes = {request.axis.name for request in wave if isinstance(request, Collective)}
        if busy.isdisjoint(axes):
            chosen[i] = wave
            busy |= axes
    return chosen
