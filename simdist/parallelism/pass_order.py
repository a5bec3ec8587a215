"""Which units a forward and a backward pass go through, in which order, and what is gathered before each.

As FSDP2 does it: a unit is gathered for each call, unless it still is; after forward it is freed where it reshards,
after its backward pass always. A unit that calls others runs in stretches around them: the root's embedding comes first
and its head last, so that backward begins and ends in the root. Where all is frozen up to the end of a unit no backward
pass goes through it; but FSDP2 gathers one unit in advance in the order of forward, whether it will be needed or not. A
unit's gradients are complete after the pass of its first call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch

from simdist.compute_types import Checkpointing, NumberFormat
from simdist.program import Worker, together
from simdist.program.forward_segment import Stretch

if TYPE_CHECKING:
    from simdist.parallelism.unit_layout import UnitLayout
    from simdist.workloads.workload import Unit


class Pass(NamedTuple):
    """One stretch of a call of a unit, forward or backward.

    Attributes:
        gathers: units that are gathered before it.
        forward_flops: of the stretch; ``backward_flops`` likewise.
        weights: numbers of the unit's parameters that it works with.
        runs: whether anything is computed; False where gradients are reduced of a unit that no backward pass goes
            through: DDP's buckets hold all that is trained.
        completes: in a backward pass, whether the unit's gradients are complete afterwards.
        frees: whether the unit's gathered parameters are freed afterwards.
        stretch: its number among the task's stretches; None: of no one.
    """

    unit: UnitLayout
    gathers: tuple[UnitLayout, ...]
    forward_flops: float = 0.0
    backward_flops: float = 0.0
    weights: float = 0.0
    runs: bool = True
    completes: bool = False
    frees: bool = False
    stretch: int | None = None


class Passes(NamedTuple):
    """Those of one micro-batch, in order."""

    forward: tuple[Pass, ...]
    backward: tuple[Pass, ...]


def one_after_the_other(units: Sequence[Unit]) -> tuple[Stretch, ...]:
    """Return the stretches of a forward pass that calls each unit in turn, and computes what is the root's last.

    So it is where the root holds a look-up table, which computes nothing, and a head.
    """
    within = [
        Stretch(unit.name, unit.forward_flops / unit.calls, unit.backward_flops / unit.calls)
        for unit in units
        if not unit.root
        for _ in range(unit.calls)
    ]
    for unit in units:
        if unit.root:
            last = Stretch(unit.name, unit.forward_flops, unit.backward_flops, begins=not within)
            within = [Stretch(unit.name, 0.0, 0.0, ends=False), *within, last] if within else [last]
    return tuple(within)


def passes_of(units: Sequence[UnitLayout], stretches: Sequence[Stretch], shards: int) -> Passes:
    """Return the passes of one micro-batch.

    Args:
        units: the root first, where there is one.
        stretches: see :attr:`simdist.workloads.workload.Task.stretches`.
        shards: with one there is nothing to free: what "gathers" once costs nothing.
    """
    by_name = {unit.name: unit for unit in units}
    parts = _weights(stretches)
    whole: set[str] = set()

    def gathered(*wanted: UnitLayout) -> tuple[UnitLayout, ...]:
        found = tuple(unit for unit in dict.fromkeys(wanted) if unit.name not in whole)
        whole.update(unit.name for unit in found)
        return found

    def of(number: int, gathers: tuple[UnitLayout, ...], frees: bool) -> Pass:
        one = stretches[number]
        unit = by_name[one.unit]
        if frees:
            whole.discard(unit.name)
        work = one.forward_flops, one.backward_flops, parts[number] * unit.numel
        return Pass(unit, gathers, *work, frees=frees, stretch=number)

    forward = []
    for number, one in enumerate(stretches):
        unit = by_name[one.unit]
        forward.append(of(number, gathered(unit) if one.begins else (), one.ends and unit.regather))

    backward: list[Pass] = []
    there = [one.differentiated and by_name[one.unit].differentiated for one in stretches]
    way_back = [number for number in range(len(stretches))[::-1] if there[number]]
    first = {stretches[number].unit: number for number in way_back if stretches[number].begins}
    # FSDP2 asks in advance for the unit that forward left before this one, whether it will have a pass or not
    left = [by_name[one.unit] for one in stretches if one.ends]
    places: dict[str, list[int]] = {}
    for place, unit in enumerate(left):
        places.setdefault(unit.name, []).append(place)
    in_vain: tuple[UnitLayout, ...] = ()
    for number, next in zip(way_back, (*way_back[1:], None), strict=True):
        one, unit = stretches[number], by_name[stretches[number].unit]
        gathers = (*in_vain, *(gathered(unit) if one.ends else ()))
        backward.append(of(number, gathers, False)._replace(completes=number == first[unit.name]))
        in_vain = ()
        place = places[unit.name].pop() if one.ends else 0
        if place and (next is None or left[place - 1].name != stretches[next].unit):
            in_vain = gathered(left[place - 1])
        if one.begins and shards > 1:
            backward[-1] = backward[-1]._replace(frees=True)
            whole.discard(unit.name)
    if in_vain:
        backward[-1] = backward[-1]._replace(gathers=(*backward[-1].gathers, *in_vain))
    done = {one.unit.name for one in backward if one.completes}
    backward += [Pass(unit, (), runs=False, completes=True) for unit in units if unit.buffers and unit.name not in done]
    return Passes(tuple(forward), tuple(backward))


def _weights(stretches: Sequence[Stretch]) -> list[float]:
    """Return which part of its unit's weights each stretch of a call works with: by its FLOPs."""
    parts = [0.0] * len(stretches)
    under_way: dict[str, list[int]] = {}
    for number, one in enumerate(stretches):
        call = under_way.setdefault(one.unit, [])
        call.append(number)
        if one.ends:
            flops = [stretches[i].forward_flops for i in call]
            for i, work in zip(call, flops, strict=True):
                parts[i] = work / sum(flops) if sum(flops) else float(i == call[0])
            del under_way[one.unit]
    return parts


async def compute_forward(worker: Worker, one: Pass, format: NumberFormat) -> None:
    """Let a worker compute a stretch: its weights are read once."""
    forward = worker.labelled("forward", one.unit.name)
    weights = one.weights * _bytes(format)
    await forward.compute(one.forward_flops, "forward", memory_bytes=weights, format=format, always=True)


async def compute_backward(worker: Worker, one: Pass, format: NumberFormat, checkpointing: Checkpointing) -> None:
    """Let a worker compute the way back of a stretch: weights are read, gradients written.

    Args:
        checkpointing: what was not kept is computed once more before (the root keeps all).
    """
    backward = worker.labelled("backward", one.unit.name)
    weights = one.weights * _bytes(format)
    own = backward.compute(one.backward_flops, "backward", memory_bytes=2 * weights, format=format, always=True)
    again = getattr(one.unit.again, checkpointing)
    if again and not one.unit.root:
        # in the same wave: to what overlaps with it this is one pass
        await together(backward.compute(again * one.forward_flops, "forward", memory_bytes=weights, format=format), own)
    else:
        await own


def _bytes(format: NumberFormat) -> int:
    dtype: torch.dtype = getattr(torch, format)
    return dtype.itemsize
