"""Loops whose iterations issue the same requests, so that a dry run (on meta tensors) can skip most of them."""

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
    """Raised for a value that cannot be summarized: a large non-meta tensor, or an object of an unknown type."""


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
    """Return a key that is equal for states that a dry run cannot tell apart, or None if there is no such key."""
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
    """An offer to record a loop's latest iteration ``count`` more times. An engine accepts with ``(True,)``.

    Attributes:
        state: Summary (see :func:`summarize_state`) of the state that is carried into the next iteration.
        starts: The wave count and state at the start of each earlier iteration. All offers of a loop share this list.
    """

    count: int
    state: Hashable
    starts: list[_IterationStart] = field(default_factory=list)

    def find_repeated(self, issued: Sequence[Any]) -> slice | None:
        """Return the slice of ``issued`` (the worker's waves so far) to repeat, or None if the loop must go on.

        The latest iteration is repeated if it issued the same waves as the one before, and neither changed the state.
        """
        self.starts.append(_IterationStart(len(issued), self.state))
        if len(self.starts) < 3:
            return None
        first, second, third = self.starts[-3:]
        if first.state == second.state == third.state and issued[first.waves : second.waves] == issued[second.waves :]:
            return slice(second.waves, third.waves)
        return None


class RepeatedLoop:
    """A loop that calls :meth:`skips` at the start of each iteration. Only dry runs skip iterations.

    Args:
        is_regular: Whether an iteration's requests depend on nothing but the state that it passes to :meth:`skips`.
    """

    def __init__(self, worker: Worker, is_regular: bool = True) -> None:
        self._offers = is_regular and worker.ops.block_results is not None
        self._starts: list[_IterationStart] = []
        self._skipped = 0

    async def skips(self, remaining: int, state: Any = None) -> bool:
        """Return whether the engine has already recorded this iteration.

        Args:
            remaining: Number of iterations, from this one on, that issue the same requests as the previous one.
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
    """Return ``[await run(item) for item in items]``. A dry run repeats the latest result for the items that it skips.

    Args:
        is_regular, get_state: See :class:`RepeatedLoop`.
        last_differs: Whether the last item issues different requests from the others.
    """
    loop = RepeatedLoop(worker, is_regular)
    results: list[R] = []
    for index, item in enumerate(items):
        is_skipped = await loop.skips(len(items) - index - last_differs, get_state())
        results.append(results[-1] if is_skipped else await run(item))
    return results
