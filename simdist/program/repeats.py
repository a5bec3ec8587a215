"""Loops whose iterations issue the same operations, so that a dry run (on meta tensors) can skip most of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from simdist.program.requests import Offer
from simdist.program.state_serialization import DynamicState
from simdist.program.suspend import issue_offer

if TYPE_CHECKING:
    from simdist.program.worker import Worker

T = TypeVar("T")
R = TypeVar("R")

#: Non-meta tensors with at most this many elements, such as step counters, are compared by value. A state with a larger
#: one cannot be summarized, so its results are never reused.
MAX_COMPARED_ELEMENTS = 256
_PLAIN_TYPES = frozenset({bool, int, float, str, type(None), torch.dtype, torch.Size})


class NotComparableError(Exception):
    """Raised for a value that cannot be made into a cache key: a large non-meta tensor, or one of an unknown type."""


def summarize_shapes(value: Any, values: list[Hashable]) -> Hashable:
    """Return ``value`` with each tensor replaced by its shape and dtype; append real tensors' data to ``values``."""
    if isinstance(value, Tensor):
        if not value.is_meta:
            if value.numel() > MAX_COMPARED_ELEMENTS:
                raise NotComparableError
            values.append(repr(value.tolist()))
        return value.shape, value.dtype, value.is_meta
    kind = type(value)
    if kind in _PLAIN_TYPES:
        return kind, value
    if isinstance(value, (list, tuple)):
        return kind, *[summarize_shapes(item, values) for item in value]
    if kind in (dict, DynamicState):
        return kind, *value, *[summarize_shapes(item, values) for item in value.values()]
    raise NotComparableError


def summarize_state(state: Any) -> Hashable | None:
    """Return a cache key from a nested value's tensor shapes and non-meta values, or None if that is impossible."""
    values: list[Hashable] = []
    try:
        with torch._C.DisableTorchFunction():  # a dry run would otherwise count this as a read by the program
            return summarize_shapes(state, values), tuple(values)
    except NotComparableError:
        return None


class _IterationStart(NamedTuple):
    waves: int
    state: Hashable


@dataclass(frozen=True, eq=False)
class RepeatOffer(Offer):
    """Asks the engine of a meta-tensor run to log a loop's last iteration ``count`` more times, without running it.

    The engine accepts with ``(True,)``.

    Attributes:
        state: A cache key of the values that are carried into the next iteration.
        starts: The length of the worker's operation log, and ``state``, at the start of each earlier iteration. All
            offers of a loop share this list.
    """

    count: int
    state: Hashable
    starts: list[_IterationStart] = field(default_factory=list)

    def find_repeated(self, issued: Sequence[Any]) -> slice | None:
        """Return the slice of the operation log ``issued`` that the loop's last iteration added, if it will repeat.

        It will if it issued the same operations as the one before, and neither changed the loop's state; else None.
        """
        self.starts.append(_IterationStart(len(issued), self.state))
        if len(self.starts) < 3:
            return None
        first, second, third = self.starts[-3:]
        if first.state == second.state == third.state and issued[first.waves : second.waves] == issued[second.waves :]:
            return slice(second.waves, third.waves)
        return None


class RepeatedLoop:
    """Lets a run on meta tensors skip a loop's identical iterations. Call :meth:`skips` at the start of each.

    Args:
        is_regular: Whether an iteration's operations depend only on the state that it passes to :meth:`skips`.
    """

    def __init__(self, worker: Worker, is_regular: bool = True) -> None:
        self._offers = is_regular and worker.ops.block_results is not None
        self._starts: list[_IterationStart] = []
        self._skipped = 0

    async def skips(self, remaining: int, state: Any = None) -> bool:
        """Return whether to skip this loop iteration, because an earlier one's operations were logged in its place.

        Args:
            remaining: Number of iterations, from this one on, that issue the same operations as the previous one.
            state: The state that is carried into this iteration, as tensors and plain values.
        """
        if self._offers and not self._skipped and remaining > 0:
            summary = summarize_state(state)
            if summary is None:
                self._offers = False
            elif await issue_offer(RepeatOffer(remaining, summary, self._starts)):
                self._skipped = remaining
        if not self._skipped:
            return False
        self._skipped -= 1
        return True


async def repeat_each(
    worker: Worker,
    items: Sequence[T],
    run: Callable[[T], Awaitable[R]],
    *,
    is_regular: bool,
    last_differs: bool,
    get_state: Callable[[], Any] = tuple,
) -> list[R]:
    """Return ``[await run(item) for item in items]``; on meta tensors, identical iterations reuse the last result.

    Args:
        is_regular: Whether an iteration's collectives and computations depend only on the result of ``get_state()``.
        last_differs: Whether the last item issues different operations from the others.
    """
    loop = RepeatedLoop(worker, is_regular)
    results: list[R] = []
    for index, item in enumerate(items):
        is_skipped = await loop.skips(len(items) - index - last_differs, get_state())
        results.append(results[-1] if is_skipped else await run(item))
    return results
