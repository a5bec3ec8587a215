"""Helpers that speed up dry runs (on meta tensors) by skipping loop iterations that repeat the same operations."""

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
    """Raised for a value that cannot be a cache key: a non-meta tensor of over 256 elements, or an unknown type."""


def summarize_shapes(value: Any, values: list[Hashable]) -> Hashable:
    """Return a hashable key of the nested ``value``, in which each tensor is replaced by its shape and dtype.

    The contents of non-meta tensors are appended to ``values``. Raises NotComparableError if any one of those tensors
    has over 256 elements, or if ``value`` contains an unsupported type.
    """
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
    """Return a hashable key of ``state`` (nested tensors and plain values), to detect that a loop leaves it unchanged.

    The key has all shapes and dtypes, and the values of non-meta tensors. It is None if such a tensor has over 256
    elements, or if ``state`` contains an unknown type.
    """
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
    """A worker's request that the engine skip ``count`` loop iterations of a dry run (on meta tensors).

    If the engine accepts, it logs a copy of the previous iteration's operations for each skipped one.

    Attributes:
        state: A cache key of the values that are carried into the next iteration.
        starts: One pair per earlier iteration, taken at its start: (length of the worker's operation log, ``state``).
    """

    count: int
    state: Hashable
    starts: list[_IterationStart] = field(default_factory=list)

    def find_repeated(self, issued: Sequence[Any]) -> slice | None:
        """Return the slice of the worker's operation log ``issued`` to copy for each skipped loop iteration.

        The slice is the latest iteration. Returns None unless the last two were identical and left the state unchanged.
        """
        self.starts.append(_IterationStart(len(issued), self.state))
        if len(self.starts) < 3:
            return None
        first, second, third = self.starts[-3:]
        if first.state == second.state == third.state and issued[first.waves : second.waves] == issued[second.waves :]:
            return slice(second.waves, third.waves)
        return None


class RepeatedLoop:
    """A helper that speeds up a dry run (on meta tensors) by skipping loop iterations that repeat earlier ones.

    Call :meth:`skips` at the start of each iteration. Pass ``is_regular=False``, which disables skipping, if an
    iteration's operations depend on anything besides the state given to :meth:`skips`.
    """

    def __init__(self, worker: Worker, is_regular: bool = True) -> None:
        self._offers = is_regular and worker.ops.block_results is not None
        self._starts: list[_IterationStart] = []
        self._skipped = 0

    async def skips(self, remaining: int, state: Any = None) -> bool:
        """Return whether the caller should skip this loop iteration, which happens only in a dry run (on meta tensors).

        This method logs a copy of the last executed iteration's operations for each skipped one. ``remaining`` is the
        most that may be skipped: 7 means that this iteration and the next six repeat the one that just ended. ``state``
        has the tensors and plain values that are carried into this iteration.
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

    Reuse requires ``is_regular``: that an iteration's collectives and computations depend only on ``get_state()``, the
    values carried between iterations. ``last_differs`` means that the last item issues other operations than the rest.
    """
    loop = RepeatedLoop(worker, is_regular)
    results: list[R] = []
    for index, item in enumerate(items):
        is_skipped = await loop.skips(len(items) - index - last_differs, get_state())
        results.append(results[-1] if is_skipped else await run(item))
    return results
