"""Helpers that speed up dry runs (on meta tensors) by skipping loop iterations that repeat the same operations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.worker.program.requests import Offer
from simdist._src.worker.program.state_serialization import DynamicState
from simdist._src.worker.program.suspend import issue_offer
from simdist._src.worker.program.worker import Worker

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
    kind: Any = type(value)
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
    """A request to speed up a dry run (on meta tensors) by skipping ``count`` iterations, e.g. of a micro-batch loop.

    If the engine accepts, it logs a copy of the previous iteration's operations for each skipped one.

    Attributes:
        state: A fingerprint of the loop's variables, such as model buffers. Skipping requires that it stays the same.
        starts: The operation log's length and ``state`` at the start of each earlier iteration, to detect repetition.
    """

    count: int
    state: Hashable
    starts: list[_IterationStart] = field(default_factory=list)

    def find_repeated(self, issued: Sequence[Any]) -> slice | None:
        """Detect that a worker's loop (e.g. over micro-batches) repeats itself, so that a dry run can skip iterations.

        Returns the latest iteration's slice of the operation log ``issued``. Returns None if the last two iterations
        logged different operations or changed the loop's variables.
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

        Skipping starts after two consecutive iterations log the same operations and leave ``state``, the loop's
        variables, unchanged. The next ``remaining`` iterations, including this one, are then skipped. Their operations
        are still logged, as copies from the last executed iteration.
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


async def repeat_each[T, R](
    worker: Worker,
    items: Sequence[T],
    run: Callable[[T], Awaitable[R]],
    *,
    is_regular: bool,
    last_differs: bool,
    get_state: Callable[[], Any] = tuple,
) -> list[R]:
    """Return ``[await run(item) for item in items]``, but skip repeated iterations if ``worker`` is in a dry run.

    A skipped iteration reuses the previous result. ``is_regular`` enables skipping. Set it only if ``get_state()``
    alone determines an iteration's collectives and computations. With ``last_differs``, the final item always runs.
    """
    loop = RepeatedLoop(worker, is_regular)
    results: list[R] = []
    for index, item in enumerate(items):
        is_skipped = await loop.skips(len(items) - index - last_differs, get_state())
        results.append(results[-1] if is_skipped else await run(item))
    return results
