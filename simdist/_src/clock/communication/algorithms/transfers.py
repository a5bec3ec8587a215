"""Data structures that describe which byte ranges the ranks send in each round (*step*) of a collective.

Transfers refer to byte addresses, so that any schedule can be checked for correct delivery however it splits the
payload. An all-reduce, all-gather, reduce-scatter or broadcast of S bytes uses addresses 0 to S, and rank c owns chunk
c (:func:`chunk_offsets`). In an all-to-all each rank has its own buffer: byte x of rank i has address i S + x, and
chunk c of every buffer goes to rank c.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import repeat
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

#: An integer array with one entry per transfer, chunk or rank.
IntArray: TypeAlias = "npt.NDArray[np.int64]"
BoolArray: TypeAlias = "npt.NDArray[np.bool_]"
#: Source ranks, target ranks and byte counts of a batch of messages.
Messages: TypeAlias = "tuple[IntArray, IntArray, IntArray]"

#: Messages that start together, each as (source rank, target rank, bytes).
Round: TypeAlias = "tuple[tuple[int, int, int], ...]"
#: A schedule of (round, consecutive repeat count) pairs.
Rounds: TypeAlias = "tuple[tuple[Round, int], ...]"


class Moves(NamedTuple):
    """One round of a collective, as arrays: rank ``source`` sends the bytes ``start:stop`` to rank ``target``.

    The target adds the data to its own at those addresses if ``adds`` is true, and overwrites it otherwise. Consecutive
    transfers between the same two ranks form one message.
    """

    source: IntArray
    target: IntArray
    start: IntArray
    stop: IntArray
    adds: BoolArray | bool = False

    def sort_by_pair(self) -> Moves:
        """Return the transfers sorted so that those between the same two ranks form one message."""
        return self.where(np.lexsort((self.start, self.target, self.source)))

    def where(self, kept: BoolArray | npt.NDArray[np.intp]) -> Moves:
        """Return the transfers selected by ``kept``, a boolean mask or an array of indices."""
        adds = self.adds if isinstance(self.adds, bool) else self.adds[kept]
        return Moves(self.source[kept], self.target[kept], self.start[kept], self.stop[kept], adds)

    def messages(self) -> tuple[IntArray, IntArray, IntArray]:
        """Merge consecutive transfers between the same ranks and return their sources, targets and byte counts."""
        source, target, size = self.source, self.target, self.stop - self.start
        same = (source[1:] == source[:-1]) & (target[1:] == target[:-1])
        if not same.any():
            return source, target, size
        first = np.flatnonzero(np.concatenate(([True], ~same)))
        return source[first], target[first], np.add.reduceat(size, first)


class SizeRotation(NamedTuple):
    """The message sizes of a ring collective, which shift by ``hop`` positions around the ring in every round.

    In round s, message i has ``sizes[(i - hop * (s + step_offset)) % len(sizes)]`` bytes.
    """

    sizes: IntArray
    hop: int
    step_offset: int


@dataclass(frozen=True)
class Phase:
    """Consecutive rounds of messages (*steps*) of a collective that follow one pattern, such as a ring all-gather.

    Attributes:
        steps: number of steps.
        moves: maps a step index to the transfers of that step.
        alike: whether all steps send identical messages, so that simulating one is enough.
        turn: an optional description of how message sizes rotate between steps. It must agree with ``moves`` and avoids
            simulating thousands of steps individually.
        totals: optionally returns the total bytes per rank pair (:meth:`sum_messages`) without visiting each step.
        exchange: if every rank sends each other rank j ``exchange[j]`` bytes in total, these sizes; shape [members].
            This avoids enumerating all pairs when counting bytes.
        skips_empty: whether ``moves`` omits the messages to which ``turn`` gives no bytes. ``totals`` then lists
            the whole ring.
    """

    steps: int
    moves: Callable[[int], Moves]
    alike: bool = False
    turn: SizeRotation | None = None
    totals: Callable[[], Iterable[Messages]] | None = None
    exchange: IntArray | None = None
    skips_empty: bool = False

    def sum_messages(self) -> Iterator[Messages]:
        """Yield (source ranks, target ranks, bytes) arrays that add up to each rank pair's traffic over all rounds."""
        if self.totals is not None:
            yield from self.totals()
        elif self.alike and self.steps:
            source, target, size = self.moves(0).messages()
            yield source, target, size * self.steps
        else:
            yield from (self.moves(step).messages() for step in range(self.steps))

    def rounds(self) -> Iterator[tuple[Round, int]]:
        """Yield each round's (source, target, bytes) messages, paired with how many times in a row it is sent."""
        builder = _RoundBuilder()
        if self.alike and self.steps:
            yield builder.build(self.moves(0)), self.steps
        else:
            yield from ((builder.build(self.moves(step)), 1) for step in range(self.steps))

    def mirrored(self) -> Phase:
        """Return this message schedule in reverse, with copies and sums swapped, so that a broadcast becomes a reduce.

        This is valid only if the schedule delivers each byte to each rank at most once.
        """

        def moves(step: int) -> Moves:
            source, target, start, stop, adds = self.moves(self.steps - 1 - step)
            return Moves(target, source, start, stop, not adds if isinstance(adds, bool) else ~adds)

        return Phase(self.steps, moves, self.alike)


def chunk_offsets(payload_bytes: int, parts: int) -> IntArray:
    """Return the ``parts + 1`` byte offsets that split a payload into nearly equal chunks.

    Chunk c spans offset c to offset c + 1. The first ``payload_bytes % parts`` chunks are one byte longer.

    >>> chunk_offsets(10, 4).tolist()
    [0, 3, 6, 8, 10]
    """
    whole, rest = divmod(payload_bytes, parts)
    index = np.arange(parts + 1)
    return index * whole + np.minimum(index, rest)


def chunk_sizes(payload_bytes: int, members: int) -> tuple[int, ...]:
    """Return the size in bytes of each rank's chunk; the sizes differ by at most one.

    >>> chunk_sizes(10, 4)
    (3, 3, 2, 2)
    """
    whole, rest = divmod(payload_bytes, members)
    return (whole + 1,) * rest + (whole,) * (members - rest)


class _RoundBuilder:
    """Converter of one round of a collective from arrays to (source rank, target rank, bytes) tuples, which it caches.

    The tuples are reused while senders and receivers stay the same. A ring of 1,000 ranks with unequal chunks has
    millions of messages, but only two distinct ones per rank.
    """

    _MAX_CACHED_SIZES = 8

    def __init__(self) -> None:
        self._endpoints: tuple[IntArray, IntArray] | None = None
        self._by_size: dict[int, npt.NDArray[np.object_]] = {}

    def build(self, moves: Moves) -> Round:
        source, target, size = moves.messages()
        previous, self._endpoints = self._endpoints, (source, target)
        changed = previous is None or source is not previous[0] or target is not previous[1]
        if changed:
            self._by_size = {}
        if changed or len(sizes := np.unique(size).tolist()) > self._MAX_CACHED_SIZES:
            return tuple(zip(source.tolist(), target.tolist(), size.tolist(), strict=True))
        result = np.empty(len(size), dtype=object)
        for nbytes in sizes:
            if nbytes not in self._by_size:
                messages = zip(source.tolist(), target.tolist(), repeat(nbytes))
                self._by_size[nbytes] = np.fromiter(messages, dtype=object, count=len(size))
            np.copyto(result, self._by_size[nbytes], where=size == nbytes)
        return tuple(result.tolist())
