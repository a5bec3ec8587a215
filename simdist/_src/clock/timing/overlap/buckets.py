"""Assignment of gradients to DDP buckets, and the point at which each bucket becomes ready."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, zip_longest
from typing import NamedTuple, TypeAlias

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.timing.graph.step_items import StepItem, StepPosition
from simdist._src.clock.timing.overlap.passes import RecordedPass


class PassPoint(NamedTuple):
    """A point in a step: ``number`` indexes an FSDP unit's forward or backward pass, ``done`` is its fraction run."""

    number: int
    done: float


#: A sequence of waves, each of which holds items that are in flight together.
Waves: TypeAlias = "tuple[tuple[StepItem, ...], ...]"


class Bucket(NamedTuple):
    """Gradients that are reduced together, once all of them are ready and all earlier buckets have been launched."""

    ready: PassPoint
    waves: Waves


class _GradientPart(NamedTuple):
    """One gradient of ``size`` bytes within a collective that carries ``among`` elements in total."""

    ready: PassPoint
    size: int
    item: StepItem
    gradient: GradientReadiness
    among: int


class _UnitReductions(NamedTuple):
    """The gradient reductions of one FSDP unit that must stay in a single DDP bucket; ``size`` is in bytes."""

    ready: PassPoint
    size: int
    waves: Waves


def build_buckets(step: StepOps, passes: Sequence[RecordedPass], first: int, limit: int) -> list[Bucket]:
    """Return the DDP gradient buckets for a sequence of forward and backward passes, in reduction order.

    A bucket closes when it reaches its size in bytes: ``first`` for the first bucket, then ``limit``. Gradients fill
    buckets by their size before encoding, in the order in which they become ready. If a step may leave parameters
    unused, DDP keeps its initial buckets, which are filled in parameter registration order and reduced in reverse. FSDP
    units whose gradients can only be sent as a whole go into separate buckets, filled by payload size.
    """
    parts, units = _collect_reductions(step, passes)
    keeps_initial = any(part.gradient.registered for part in parts)
    parts.sort(key=lambda part: (part.gradient.registered, part.ready) if keeps_initial else (0, part.ready))
    sent: Counter[StepPosition] = Counter()
    result = [
        Bucket(max(part.ready for part in contents), (_slice_collectives(contents, sent),))
        for contents in _fill_buckets(parts, first, limit)
    ]
    if keeps_initial:
        result.reverse()
    # A bucket is never launched before its predecessor.
    instants = accumulate((bucket.ready for bucket in result), max)
    result = [bucket._replace(ready=ready) for bucket, ready in zip(result, instants, strict=True)]
    for contents in _fill_buckets(units, first, limit):
        rounds = zip_longest(*(unit.waves for unit in contents), fillvalue=())
        result.append(
            Bucket(contents[-1].ready, tuple(tuple(item for wave in waves for item in wave) for waves in rounds))
        )
    return sorted(result, key=lambda bucket: bucket.ready)


def split_reduction_rounds(step: StepOps, passes: Sequence[RecordedPass]) -> list[list[RecordedPass]]:
    """Split a list of passes wherever a forward pass follows a gradient reduction.

    DDP's backward waits for all of its reductions, so no bucket spans such a split.
    """
    groups: list[list[RecordedPass]] = [[]]
    for current in passes:
        forward = current.compute is not None and not _backward_units(step, current.compute)
        if forward and any(other.reductions for other in groups[-1]):
            groups.append([])
        groups[-1].append(current)
    return groups


def _fill_buckets[BucketEntry: (_GradientPart, _UnitReductions)](
    loads: Sequence[BucketEntry], first: int, limit: int
) -> list[list[BucketEntry]]:
    filled: list[list[BucketEntry]] = []
    size, capacity = 0, 0
    for load in loads:
        if size >= capacity:
            filled.append([])
            size, capacity = 0, limit if filled[1:] else first
        filled[-1].append(load)
        size += load.size
    return filled


def _slice_collectives(parts: Sequence[_GradientPart], sent: Counter[StepPosition]) -> tuple[StepItem, ...]:
    """Return the slice of each collective that carries the gradients ``parts`` of one bucket.

    ``sent`` counts each collective's elements that are already in buckets, and is updated.
    """
    before = sent.copy()
    for part in parts:
        sent[part.item.place] += part.gradient.numbers
    by_collective = {part.item.place: part for part in parts}
    return tuple(
        part.item.slice_payload(before[place], sent[place], part.among) for place, part in by_collective.items()
    )


def _collect_reductions(
    step: StepOps, passes: Sequence[RecordedPass]
) -> tuple[list[_GradientPart], list[_UnitReductions]]:
    """Return what the passes reduce: gradients that can be bucketed singly, and FSDP units that must stay whole."""
    parts: list[_GradientPart] = []
    units: list[_UnitReductions] = []
    backward: dict[str, list[int]] = {}  # each unit's backward passes since the last forward pass
    for number, current in enumerate(passes):
        names = [] if current.compute is None else _backward_units(step, current.compute)
        if not names:
            backward = {}
        for name in names:
            backward.setdefault(name, []).append(number)
        unsplittable = []
        for wave in current.reductions:
            items = tuple(StepItem((wave, place), op) for place, op in enumerate(step[wave]))
            if all(isinstance(item.op, CollectiveOp) and item.op.gradients for item in items):
                parts += [part for item in items for part in _split_gradients(item, backward)]
            else:
                unsplittable.append(items)
        if unsplittable:
            size = sum(
                item.op.payload_bytes for wave in unsplittable for item in wave if isinstance(item.op, CollectiveOp)
            )
            units.append(_UnitReductions(PassPoint(number, 1.0), size, tuple(unsplittable)))
    return parts, units


def _backward_units(step: StepOps, wave: int) -> list[str]:
    """Return the names of the FSDP units whose backward pass is among the operations ``step[wave]``."""
    return [op.tensor for op in step[wave] if isinstance(op, ComputeOp) and op.purpose == "backward"]


def _split_gradients(item: StepItem, backward: dict[str, list[int]]) -> list[_GradientPart]:
    """Split a collective into its gradients, each with the point at which it is ready.

    ``backward`` maps each FSDP unit to the indices of its backward passes so far.
    """
    op = item.op
    assert isinstance(op, CollectiveOp)
    total_elements = sum(gradient.numbers for gradient in op.gradients)
    parts = []
    for gradient in op.gradients:
        # A gradient that no pass produces is zero, and ready from the start.
        ready = PassPoint(0, 0.0)
        if op.tensor in backward:
            unit_passes = backward[op.tensor]
            ready = PassPoint(unit_passes[max(0, len(unit_passes) - 1 - gradient.passes_left)], gradient.done)
        parts.append(_GradientPart(ready, gradient.numbers * op.number_bytes, item, gradient, total_elements))
    return parts
