"""The route of forward passes through a module's units, with the FLOPs of each stretch."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import TypeVar

from simdist.program.forward_segment import Stretch
from simdist.workloads.module_adapter.unit_tracker import CallPart

T = TypeVar("T", bound=Hashable)


def by_unit(sizes: Mapping[int, float], parts: Sequence[CallPart]) -> dict[str, float]:
    """Add up what belongs to the parts of each unit."""
    found: dict[str, float] = defaultdict(float)
    for number, size in sizes.items():
        found[parts[number].unit] += size
    return found


def part_flops(
    forward: Mapping[int, float], backward: Mapping[int, float], parts: Sequence[CallPart], count: int
) -> dict[CallPart, tuple[float, float]]:
    """Return the FLOPs of each part of a forward pass, and of its way back.

    Args:
        count: how many of ``parts`` the forward pass has. What checkpoints ran again is shared among the parts of its
            unit, as their own work is.
    """
    ahead = [forward.get(number, 0.0) for number in range(count)]
    back = [backward.get(number, 0.0) for number in range(count)]
    again = {number: flops for number, flops in backward.items() if number >= count}
    for unit, flops in by_unit(again, parts).items():
        own = [number for number in range(count) if parts[number].unit == unit]
        done = sum(ahead[number] for number in own)
        for number in own:
            back[number] += flops * (ahead[number] / done if done else 1 / len(own))
    return dict(zip(parts[:count], zip(ahead, back, strict=True), strict=True))


def route(
    passes: Sequence[Mapping[CallPart, tuple[float, float]]],
    home: Mapping[str, str],
    differentiated: Collection[tuple[str, int]],
) -> tuple[Stretch, ...]:
    """Return the stretches of the mean of some passes, with all parts that one of them had.

    Args:
        passes: the FLOPs of each part, forward and backward, in the order of forward.
        home: unit to the one that stands for it, where it holds no parameters: what it runs is the other's.
        differentiated: (unit, call) that backward passes go through.
    """
    parts = merged([tuple(one) for one in passes])
    flops = {part: _mean([one.get(part, (0.0, 0.0)) for one in passes]) for part in parts}
    own = [part for part in parts if home[part.unit] == part.unit]
    places: dict[str, list[int]] = defaultdict(list)
    for number, part in enumerate(parts):
        if home[part.unit] == part.unit:
            places[part.unit].append(number)
    for number, part in enumerate(parts):
        of_home = places[home[part.unit]]
        if home[part.unit] != part.unit and of_home:
            nearest = parts[of_home[max(0, bisect_left(of_home, number) - 1)]]
            flops[nearest] = flops[nearest][0] + flops[part][0], flops[nearest][1] + flops[part][1]
    last = {part[:2]: part for part in own}
    found = [
        Stretch(part.unit, *flops[part], part.after is None, part is last[part[:2]], part[:2] in differentiated)
        for part in own
    ]
    return _joined([one for one in found if one.begins or one.ends or one.forward_flops or one.backward_flops])


def _mean(flops: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return sum(ahead for ahead, _ in flops) / len(flops), sum(back for _, back in flops) / len(flops)


def _joined(stretches: Sequence[Stretch]) -> tuple[Stretch, ...]:
    """Join neighbours of one call."""
    found: list[Stretch] = []
    for one in stretches:
        before = found[-1] if found else None
        if before is not None and before.unit == one.unit and not (before.ends or one.begins):
            flops = before.forward_flops + one.forward_flops, before.backward_flops + one.backward_flops
            found[-1] = Stretch(one.unit, *flops, before.begins, one.ends, one.differentiated)
        else:
            found.append(one)
    return tuple(found)


def places(parts: Sequence[CallPart], count: int, stretches: Sequence[Stretch]) -> list[int]:
    """Return the number of the stretch that each part belongs to.

    Args:
        count: how many of ``parts`` the forward pass has; the others are what checkpoints ran again.
    """
    begins: dict[str, list[int]] = defaultdict(list)
    for i, one in enumerate(stretches):
        if one.begins:
            begins[one.unit].append(i)
    at, found = -1, list[int]()
    for part in parts[:count]:
        if part.after is None:
            later = begins[part.unit]
            place = bisect_right(later, at)
            at = later[place] if place < len(later) else at
        elif at + 1 < len(stretches) and stretches[at + 1].unit == part.unit:
            at += 1
        found.append(max(at, 0))
    last = {one.unit: i for i, one in enumerate(stretches)}
    return found + [last.get(part.unit, len(stretches) - 1) for part in parts[count:]]


def merged(routes: Sequence[tuple[T, ...]]) -> tuple[T, ...]:
    """Return the longest of some routes, with what only others have where they have it."""
    found = list(sorted(routes, key=len)[-1])
    known = set(found)
    for one in routes:
        for before, part in zip((None, *one), one, strict=False):
            if part not in known:
                found.insert(0 if before is None else found.index(before) + 1, part)
                known.add(part)
    return tuple(found)
