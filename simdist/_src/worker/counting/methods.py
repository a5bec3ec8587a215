"""The counted work of one call of an optimizer or compressor, and its simulated time between the call's messages.

A call is repeated for one worker on meta tensors, once for each set of shapes. If it reads a step counter, it is
repeated for each place in the method's ``step_pattern``. The count therefore depends neither on the engine, nor on the
step at which a run resumes, nor on a shortcut that the real call takes. A method that reads other values is counted on
random ones. User code is repeated in a fork, so that any state that it keeps stays as it is.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine, Hashable, Sequence
from contextlib import closing
from functools import lru_cache, partial
from types import MethodType
from typing import Any, NamedTuple

from simdist._src.base.errors import warn_caller
from simdist._src.base.settings import Settings, is_built_in
from simdist._src.worker.counting.counter import WorkCounter, hide_work
from simdist._src.worker.counting.stand_ins import Phases, StandIns, answer_alone, find_phases
from simdist._src.worker.counting.work import Work, find_excess, merge_work
from simdist._src.worker.program.interception import insert_compute, is_device_compute
from simdist._src.worker.program.isolation import IsolationError, call_isolated
from simdist._src.worker.program.requests import Collective, Compute, Offer
from simdist._src.worker.program.run_length import FollowsProgress
from simdist._src.worker.program.state_serialization import iter_tensors
from simdist._src.worker.program.step_pattern import StepPattern

_MAX_COUNTS = 2**13
#: The counts of this process, by method and shapes, and then by the phases of the counters if the method reads them.
_counts: dict[Hashable, Count] = {}
#: A fork takes longer than a count, so it counts up to so many steps of a method whose counters advance evenly.
_MAX_STEPS_AHEAD = 32
#: For each method and shapes: the last counters of the latest fork, their change per step, and its number of steps.
_latest: dict[Hashable, tuple[Phases, list[int], int]] = {}


class Count(NamedTuple):
    """The work of one call.

    Attributes:
        matrix_work: the matmuls and factorizations before each of the call's waves of messages, and after the last.
        declared: the work that the call has requested itself.
        failure: why the call could not be counted, if so.
    """

    matrix_work: tuple[Sequence[Work], ...] = ((),)
    elementwise: Work = Work()
    declared: tuple[Work, ...] = ()
    reads_counters: bool = False
    failure: str = ""

    def list_parts(self) -> list[Work]:
        return [self.elementwise, *(part for parts in self.matrix_work for part in parts)]

    def select_parts(self, index: int, is_last: bool) -> list[Work]:
        """Return the matrix work before wave ``index``, or all that remains if the call ends after so many waves."""
        *earlier, last = self.matrix_work
        chosen = [*earlier[index:], last] if is_last else earlier[index : index + 1]
        return [part for parts in chosen for part in parts]

    def add_declared(self, others: Sequence[Work] = ()) -> Count:
        """Return this count with all that ``declared`` and ``others`` have in excess of it."""
        excess = find_excess([*self.declared, *others], self.list_parts())
        elementwise, *last = merge_work([self.elementwise, *self.matrix_work[-1], *excess])
        return self._replace(matrix_work=(*self.matrix_work[:-1], last), elementwise=elementwise)


def count_call[M: Settings](
    method: M,
    key: Hashable,
    stand_ins: StandIns,
    call: Callable[[Any], Coroutine[Any, Any, Any]],
    has_user_code: Callable[[M], bool],
    finish: Callable[[Count], Count] = Count.add_declared,
) -> Count:
    """Return ``finish`` of the work of ``call(stand-ins)``, which runs ``method``.

    Args:
        key: all that ``call`` and ``finish`` depend on, besides the method and the stand-ins.
        has_user_code: returns whether a method, or a part of it such as a codec, is the user's.
    """
    settings, pattern = _describe_method(MethodType(id, method))  # a bound method compares its object by identity
    key = settings, key, stand_ins.key, stand_ins.is_plan
    known = _counts.get(key)
    if known is not None and not known.reads_counters:
        return known
    counters = stand_ins.read_counters()
    phases = find_phases(counters, pattern)
    if (count := _counts.get((key, phases))) is not None:
        return count
    if len(_counts) >= _MAX_COUNTS:
        _counts.clear()
        _latest.clear()
    # An integer in a user's state may be no counter, so it keeps its value.
    steps = [phases if is_built_in(method) else counters]
    if is_isolated := has_user_code(method):
        steps = _predict_steps(key, steps[0])
    may_cache = known is None and not is_built_in(method)
    counts = [*map(finish, _count_anyhow(stand_ins, steps, call, is_isolated, may_cache))]
    for step, count in zip(steps, counts, strict=True):
        if not (count.failure and stand_ins.is_plan):
            _counts.setdefault(key, count)
            _counts.setdefault((key, find_phases(step, pattern)), count)
    return counts[0]


def _predict_steps(key: Hashable, counters: Phases) -> list[Phases]:
    """Return ``counters`` and the values that are likely to follow: twice as many each time that these were right."""
    last, expected, length = _latest.get(key, (counters, None, 0))
    strides = [0 if now is None or then is None else now - then for now, then in zip(counters, last, strict=True)]
    length = min(2 * length, _MAX_STEPS_AHEAD) if strides == expected else 1
    steps = [
        tuple(None if now is None else now + ahead * stride for now, stride in zip(counters, strides, strict=True))
        for ahead in range(length)
    ]
    _latest[key] = steps[-1], strides, length
    return steps


@lru_cache(maxsize=256)
def _describe_method(handle: MethodType) -> tuple[tuple[type, str], StepPattern | None]:
    """Return a key for the settings of ``handle.__self__``, and its pattern if that can be relied on."""
    method: Any = handle.__self__
    settings = [(key, type(value), value) for key, value in method if key != "lr"]
    is_declared = is_built_in(method) or not {"step_pattern", "cycle"}.isdisjoint(vars(type(method)))
    is_declared &= not isinstance(method, FollowsProgress)
    return (type(method), repr((settings, method.__pydantic_private__))), method.step_pattern if is_declared else None


def _count_anyhow(
    stand_ins: StandIns,
    steps: Sequence[Phases],
    call: Callable[[Any], Coroutine[Any, Any, Any]],
    is_isolated: bool,
    may_cache: bool,
) -> list[Count]:
    """Return the count of each step on meta tensors or, where that fails, on random values."""

    def count_step(phases: Phases, has_values: bool) -> Count:
        try:
            count, has_drawn = _count(stand_ins, phases, has_values, call)
            if has_drawn and may_cache:  # the method may have cached what it made of the random numbers
                count, _ = _count(stand_ins, phases, has_values, call)
        except (Exception, SystemExit) as error:  # User code can raise anything. The real call reports its own.
            return Count(reads_counters=True, failure=f"{type(error).__name__}: {error}".partition("\n")[0])
        return count._replace(reads_counters=count.reads_counters or stand_ins.has_integers)

    def count_rest(has_values: bool) -> dict[Phases, Count]:
        return {step: count_step(step, has_values) for step in steps if step not in counts or counts[step].failure}

    counts: dict[Phases, Count] = {}
    with hide_work(), warnings.catch_warnings(action="ignore"):
        for has_values in (False,) if stand_ins.is_plan else (False, True):
            try:
                counts |= call_isolated(partial(count_rest, has_values)) if is_isolated else count_rest(has_values)
            except IsolationError as error:  # later steps would end likewise, and just as slowly
                return [Count(failure=str(error))] * len(steps)
            if not any(count.failure for count in counts.values()):
                break
    return [counts[step] for step in steps]


def _count(
    stand_ins: StandIns,
    phases: Phases,
    has_values: bool,
    call: Callable[[Any], Coroutine[Any, Any, Any]],
) -> tuple[Count, bool]:
    """Return the work of ``call`` on the stand-ins, and whether it has drawn random numbers."""
    values, inputs = stand_ins.make(phases, has_values)
    counter = WorkCounter(inputs, stand_ins.is_plan, stand_ins.padding)
    flow = counter.flow
    matrix_work = []
    declared: list[Work] = []
    answers: list[Any] | None = None
    with closing(call(values)) as coroutine:
        while True:
            try:
                with counter.watch():
                    wave = coroutine.send(answers and tuple(answers))
            except StopIteration as stop:
                flow.store(iter_tensors(stop.value))
                matrix_work.append(merge_work(counter.matrix_work))
                count = Count(tuple(matrix_work), counter.elementwise_work, tuple(declared), counter.has_read)
                return count, counter.has_drawn
            if isinstance(wave, Offer):
                answers = None
                continue
            answers = [answer_alone(request) if isinstance(request, Collective) else None for request in wave]
            declared += [_to_work(request) for request in wave if is_device_compute(request)]
            messages = [pair for pair in zip(wave, answers, strict=True) if pair[1] is not None]
            for request, answer in messages:
                sent = flow.select_tracked([request.tensor])
                flow.store(sent)
                flow.add_inputs([answer], sent, flow.are_coded(sent))
            if any(not request.label.free for request, _ in messages):
                matrix_work.append(merge_work(counter.matrix_work))
                counter.matrix_work.clear()


async def charge_work[T](
    coroutine: Coroutine[Any, Any, T],
    name: str,
    counts: Sequence[Count],
    request: Callable[[int, Work], Compute],
    is_elementwise_first: bool = False,
) -> T:
    """Run the real call ``coroutine``, spend the time of ``counts`` between its messages, and return its result.

    The call's own requests for compute are dropped, as far as the counts have seen them too.

    Args:
        name: the method's name, for a warning.
        counts: the work of concurrent parts of the call.
        request: describes work of the part with the given index.
        is_elementwise_first: whether elementwise work precedes the first message, instead of following the last.
    """

    def list_requests(index: int, declared: Sequence[Compute] | None) -> list[Compute]:
        is_last = declared is not None
        parts = [count.select_parts(index, is_last) for count in counts]
        if index == 0 if is_elementwise_first else is_last:
            parts = [[*stack_parts, count.elementwise] for stack_parts, count in zip(parts, counts, strict=True)]
        if declared:  # in a branch on values that the count did not take, they add to it in full
            excess = find_excess(list(map(_to_work, declared)), [part for count in counts for part in count.declared])
            parts[0] = merge_work([*parts[0], *excess])
        return [
            request(i, part)
            for i, stack_parts in enumerate(parts)
            for part in stack_parts
            if part.flops or part.memory_bytes
        ]

    result = await insert_compute(coroutine, list_requests)
    if failure := next((count.failure for count in counts if count.failure), ""):
        warn_caller(
            f"{name}: its operators cannot be counted on random values ({failure}), so only the work that it declares "
            "is timed. Declare all of it with worker.compute"
        )
    return result


def _to_work(request: Any) -> Work:
    is_batched = request.label.scope is None or request.label.scope.is_batched
    format: Any = "" if request.work == "elementwise" else request.format
    return Work(request.flops, request.memory_bytes, request.kernels, request.work, format, 0, is_batched)
