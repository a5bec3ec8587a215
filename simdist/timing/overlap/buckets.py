"""DDP's buckets: which gradients are reduced together, and from when on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, zip_longest
from typing import NamedTuple, TypeAlias, TypeVar

from simdist.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist.compute_types import Gradient
from simdist.timing.graph.step_items import Item, Place
from simdist.timing.overlap.passes import RecordedPass


class Instant(NamedTuple):
    """A moment of computing: the number of a pass, and the share of it that is done, 0 to 1."""

    number: int
    done: float


#: items that are in flight together, one wave after the other
Waves: TypeAlias = "tuple[tuple[Item, ...], ...]"


class Bucket(NamedTuple):
    """What is reduced together, once all of it is ready and all buckets before are on their way."""

    ready: Instant
    waves: Waves


class _Part(NamedTuple):
    """A gradient that travels in a collective with others, which have ``among`` numbers in all; ``size`` in bytes."""

    ready: Instant
    size: int
    item: Item
    gradient: Gradient
    among: int


class _Unit(NamedTuple):
    """Reductions of a unit that stay together; ``size`` in bytes."""

    ready: Instant
    size: int
    waves: Waves


Load = TypeVar("Load", _Part, _Unit)


def buckets(step: StepOps, passes: Sequence[RecordedPass], first: int, limit: int) -> list[Bucket]:
    """Return the buckets of some passes, in the order in which they are reduced.

    A bucket closes when it has reached its size in bytes: ``first``, then ``limit``. Gradients fill them by their bytes
    before encoding, in the order in which they are complete. Where a step may leave some out, DDP keeps the buckets
    that it began with: filled in the order in which the model has its parameters, the last one reduced first.

    Units whose gradients do not travel one by one have buckets of their own, filled by what they send.
    """
    parts, units = _loads(step, passes)
    kept = any(part.gradient.registered for part in parts)
    parts.sort(key=lambda part: (part.gradient.registered, part.ready) if kept else (0, part.ready))
    sent: Counter[Place] = Counter()
    found = [Bucket(max(part.ready for part in some), (_joined(some, sent),)) for some in _filled(parts, first, limit)]
    if kept:
        found.reverse()
    # each is launched after the one before
    instants = accumulate((bucket.ready for bucket in found), max)
    found = [bucket._replace(ready=ready) for bucket, ready in zip(found, instants, strict=True)]
    for some in _filled(units, first, limit):
        rounds = zip_longest(*(unit.waves for unit in some), fillvalue=())
        found.append(Bucket(some[-1].ready, tuple(tuple(item for wave in waves for item in wave) for waves in rounds)))
    return sorted(found, key=lambda bucket: bucket.ready)


def rounds(step: StepOps, passes: Sequence[RecordedPass]) -> list[list[RecordedPass]]:
    """Cut passes where a forward pass follows reductions: it waits for them, as DDP's backward pass ends with them."""
    found: list[list[RecordedPass]] = [[]]
    for one in passes:
        forward = one.compute is not None and not _backward(step, one.compute)
        if forward and any(other.reductions for other in found[-1]):
            found.append([])
        found[-1].append(one)
    return found


def _filled(loads: Sequence[Load], first: int, limit: int) -> list[list[Load]]:
    found: list[list[Load]] = []
    size, wanted = 0, 0
    for load in loads:
        if size >= wanted:
            found.append([])
            size, wanted = 0, limit if found[1:] else first
        found[-1].append(load)
        size += load.size
    return found


def _joined(parts: Sequence[_Part], sent: Counter[Place]) -> tuple[Item, ...]:
    """Return what the collectives of some gradients carry of them, after the numbers that were ``sent`` before."""
    before = sent.copy()
    for part in parts:
        sent[part.item.place] += part.gradient.numbers
    travels = {part.item.place: part for part in parts}
    return tuple(part.item.carrying(before[place], sent[place], part.among) for place, part in travels.items())


def _loads(step: StepOps, passes: Sequence[RecordedPass]) -> tuple[list[_Part], list[_Unit]]:
    """Return what some passes leave to be reduced."""
    parts: list[_Part] = []
    units: list[_Unit] = []
    backward: dict[str, list[int]] = {}  # passes of each unit since the last forward pass
    for number, one in enumerate(passes):
        names = [] if one.compute is None else _backward(step, one.compute)
        if not names:
            backward = {}
        for name in names:
            backward.setdefault(name, []).append(number)
        together = []
        for wave in one.reductions:
            items = tuple(Item((wave, place), op) for place, op in enumerate(step[wave]))
            if all(isinstance(item.op, CollectiveOp) and item.op.gradients for item in items):
                parts += [part for item in items for part in _parts(item, backward)]
            else:
                together.append(items)
        if together:
            size = sum(item.op.payload_bytes for wave in together for item in wave if isinstance(item.op, CollectiveOp))
            units.append(_Unit(Instant(number, 1.0), size, tuple(together)))
    return parts, units


def _backward(step: StepOps, wave: int) -> list[str]:
    """Return the units that a wave takes backward."""
    return [op.tensor for op in step[wave] if isinstance(op, ComputeOp) and op.purpose == "backward"]


def _parts(item: Item, backward: dict[str, list[int]]) -> list[_Part]:
    """Return the gradients of a collective; ``backward``: the passes of each unit so far."""
    op = item.op
    assert isinstance(op, CollectiveOp)
    among = sum(gradient.numbers for gradient in op.gradients)
    found = []
    for gradient in op.gradients:
        # what no pass makes is all zeros from the start
        ready = Instant(0, 0.0)
        if op.tensor in backward:
            own = backward[op.tensor]
            ready = Instant(own[max(0, len(own) - 1 - gradient.passes_left)], gradient.done)
        found.append(_Part(ready, gradient.numbers * op.number_bytes, item, gradient, among))
    return found
