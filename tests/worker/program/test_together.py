"""``together`` runs programs concurrently, one wave at a time."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

import pytest

from simdist._src.worker.program.requests import Reduce, Sleep, Wave
from simdist._src.worker.program.suspend import issue_request, issue_wave
from simdist.program import Axis, together


async def naps(*seconds: float) -> list[Any]:
    """Sleep several times in a row and return the answers."""
    return [await issue_request(Sleep(each)) for each in seconds]


async def wide(*seconds: float) -> tuple[Any, ...]:
    """Put several requests in flight at once."""
    return await issue_wave(tuple(Sleep(each) for each in seconds))


async def fail_after(rounds: int) -> None:
    await naps(*[0.0] * rounds)
    raise RuntimeError("a worker's own mistake")


def drive(program: Coroutine[Any, Any, Any]) -> tuple[Any, list[list[float]]]:
    """Answer every request with its own seconds; return the result and the waves."""
    waves: list[list[float]] = []
    answer: tuple[Any, ...] | None = None
    while True:
        try:
            wave: Wave = program.send(answer)
        except StopIteration as stop:
            return stop.value, waves
        waves.append([request.seconds for request in wave if isinstance(request, Sleep)])
        answer = tuple(waves[-1])


def test_a_round_is_one_wave() -> None:
    result, waves = drive(together(naps(1, 2, 3), naps(4), naps(5, 6)))
    assert waves == [[1, 4, 5], [2, 6], [3]]
    assert result == [[1, 2, 3], [4], [5, 6]]


def test_programs_that_ask_for_nothing_cost_no_wave() -> None:
    assert drive(together(naps(), naps())) == ([[], []], [])
    assert drive(together()) == ([], [])
    assert drive(together(naps(), naps(7))) == ([[], [7]], [[7]])


def test_wide_waves_find_their_way_back() -> None:
    result, waves = drive(together(wide(1, 2), naps(3), wide(4, 5, 6)))
    assert waves == [[1, 2, 3, 4, 5, 6]]
    assert result == [(1, 2), [3], (4, 5, 6)]


def test_nested_waves_merge() -> None:
    result, waves = drive(together(together(naps(1, 2), naps(3)), naps(4, 5)))
    assert waves == [[1, 3, 4], [2, 5]]
    assert result == [[[1, 2], [3]], [4, 5]]


async def sums(*axes: str) -> int:
    """Ask for sums over axes, one after the other; return how many."""
    for name in axes:
        await Axis(name, 2, 0, lambda x, dim: x).sum(0.0)
    return len(axes)


def asked(program: Coroutine[Any, Any, Any]) -> tuple[Any, list[str]]:
    """Answer every request with nothing; return the result, and the axes of every wave by their first letters."""
    waves: list[str] = []
    answer: tuple[Any, ...] | None = None
    while True:
        try:
            wave: Wave = program.send(answer)
        except StopIteration as stop:
            return stop.value, waves
        waves.append("".join(request.axis.name[0] for request in wave if isinstance(request, Reduce)))
        answer = (None,) * len(wave)


def test_of_some_at_a_time_the_next_begins_when_one_has_ended() -> None:
    result, waves = drive(together(naps(1, 2), naps(3), naps(), naps(4, 5), at_once=2))
    assert waves == [[1, 3], [2, 4], [5]]
    assert result == [[1, 2], [3], [], [4, 5]]
    assert drive(together(naps(1), naps(2), at_once=1))[1] == [[1], [2]]


def test_of_some_at_a_time_an_axis_carries_one_thing_at_once() -> None:
    """First come, first served; all together, an axis carries what is asked in a round as one."""
    programs = ("shards", "replicas"), ("shards", "replicas"), ("shards",)
    assert asked(together(*(sums(*axes) for axes in programs), at_once=3)) == ([2, 2, 1], ["s", "sr", "sr"])
    assert asked(together(*(sums(*axes) for axes in programs))) == ([2, 2, 1], ["sss", "rr"])


def test_an_error_closes_all_the_others() -> None:
    """None is left waiting: Python would warn of a coroutine that was never awaited, and warnings are errors."""
    others = [naps(1, 2, 3), naps(1, 2, 3)]
    with pytest.raises(RuntimeError, match="own mistake"):
        drive(together(others[0], fail_after(1), others[1]))
    for other in others:
        with pytest.raises(RuntimeError, match="already awaited"):
            other.send(None)


def test_closing_from_outside_closes_all() -> None:
    others = [naps(1, 2), naps(3)]
    program = together(*others)
    program.send(None)
    program.close()
    for other in others:
        with pytest.raises(RuntimeError, match="already awaited"):
            other.send(None)
