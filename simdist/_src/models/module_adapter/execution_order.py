"""Execution order of a module's FSDP units, as segments (uninterrupted pieces of a unit's call) with their FLOPs."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence

from simdist._src.models.module_adapter.unit_tracker import CallPart
from simdist._src.worker.program.forward_segment import ForwardSegment


def sum_by_unit(sizes: Mapping[int, float], parts: Sequence[CallPart]) -> dict[str, float]:
    """Sum ``sizes`` by FSDP unit. Each key is an index into ``parts``, the pieces of the units' calls."""
    totals: dict[str, float] = defaultdict(float)
    for index, size in sizes.items():
        totals[parts[index].unit] += size
    return totals


def part_flops(
    forward: Mapping[int, float], backward: Mapping[int, float], parts: Sequence[CallPart], count: int
) -> dict[CallPart, tuple[float, float]]:
    """Return the (forward, backward) FLOPs of each part, an uninterrupted piece of one FSDP unit's call.

    Args:
        count: Number of leading ``parts`` that belong to the forward pass. The rest are checkpoint recomputation, whose
            FLOPs are added to the backward FLOPs of the same unit's parts in proportion to their forward FLOPs.
    """
    forward_flops = [forward.get(index, 0.0) for index in range(count)]
    backward_flops = [backward.get(index, 0.0) for index in range(count)]
    recomputed = {index: flops for index, flops in backward.items() if index >= count}
    for unit, flops in sum_by_unit(recomputed, parts).items():
        indices = [index for index in range(count) if parts[index].unit == unit]
        total = sum(forward_flops[index] for index in indices)
        for index in indices:
            backward_flops[index] += flops * (forward_flops[index] / total if total else 1 / len(indices))
    return dict(zip(parts[:count], zip(forward_flops, backward_flops, strict=True), strict=True))


def build_segments(
    passes: Sequence[Mapping[CallPart, tuple[float, float]]],
    home: Mapping[str, str],
    differentiated: Collection[tuple[str, int]],
) -> tuple[ForwardSegment, ...]:
    """Combine several measured passes into one sequence of forward segments, averaging their FLOPs.

    A segment, like a measured part, is an uninterrupted piece of one FSDP unit's call. A part is included if any pass
    ran it.

    Args:
        passes: For each pass, the (forward, backward) FLOPs of each part, in forward order.
        home: Maps each unit to the unit that is charged for its work. The two differ for units without parameters.
        differentiated: The (unit, call index) pairs that the backward pass runs through.
    """
    parts = merge_sequences([tuple(item) for item in passes])
    flops = {part: _mean([item.get(part, (0.0, 0.0)) for item in passes]) for part in parts}
    kept_parts = [part for part in parts if home[part.unit] == part.unit]
    indices: dict[str, list[int]] = defaultdict(list)
    for index, part in enumerate(parts):
        if home[part.unit] == part.unit:
            indices[part.unit].append(index)
    for index, part in enumerate(parts):
        home_indices = indices[home[part.unit]]
        if home[part.unit] != part.unit and home_indices:
            nearest = parts[home_indices[max(0, bisect_left(home_indices, index) - 1)]]
            flops[nearest] = flops[nearest][0] + flops[part][0], flops[nearest][1] + flops[part][1]
    last = {part[:2]: part for part in kept_parts}
    segments = [
        ForwardSegment(part.unit, *flops[part], part.after is None, part is last[part[:2]], part[:2] in differentiated)
        for part in kept_parts
    ]
    return _merge_adjacent(
        [item for item in segments if item.begins or item.ends or item.forward_flops or item.backward_flops]
    )


def _mean(flops: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return sum(forward for forward, _ in flops) / len(flops), sum(backward for _, backward in flops) / len(flops)


def _merge_adjacent(stretches: Sequence[ForwardSegment]) -> tuple[ForwardSegment, ...]:
    """Merge adjacent segments of a forward pass that belong to the same call of an FSDP unit."""
    result: list[ForwardSegment] = []
    for segment in stretches:
        previous = result[-1] if result else None
        if previous is not None and previous.unit == segment.unit and not (previous.ends or segment.begins):
            flops = previous.forward_flops + segment.forward_flops, previous.backward_flops + segment.backward_flops
            result[-1] = ForwardSegment(segment.unit, *flops, previous.begins, segment.ends, segment.differentiated)
        else:
            result.append(segment)
    return tuple(result)


def segment_indices(parts: Sequence[CallPart], count: int, stretches: Sequence[ForwardSegment]) -> list[int]:
    """Map each piece of an FSDP unit's call in ``parts`` to its index in ``stretches``, the forward pass's segments.

    Args:
        count: Number of leading ``parts`` that belong to the forward pass. The rest are checkpoint recomputation.
    """
    begins: dict[str, list[int]] = defaultdict(list)
    for i, segment in enumerate(stretches):
        if segment.begins:
            begins[segment.unit].append(i)
    current, indices = -1, list[int]()
    for part in parts[:count]:
        if part.after is None:
            later = begins[part.unit]
            position = bisect_right(later, current)
            current = later[position] if position < len(later) else current
        elif current + 1 < len(stretches) and stretches[current + 1].unit == part.unit:
            current += 1
        indices.append(max(current, 0))
    last = {segment.unit: i for i, segment in enumerate(stretches)}
    return indices + [last.get(part.unit, len(stretches) - 1) for part in parts[count:]]


def merge_sequences[T: Hashable](routes: Sequence[tuple[T, ...]]) -> tuple[T, ...]:
    """Return the longest sequence with the items it lacks inserted, each after its predecessor in its own sequence."""
    result = list(sorted(routes, key=len)[-1])
    known = set(result)
    for sequence in routes:
        for previous, part in zip((None, *sequence), sequence, strict=False):
            if part not in known:
                result.insert(0 if previous is None else result.index(previous) + 1, part)
                known.add(part)
    return tuple(result)
