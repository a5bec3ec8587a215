"""The order in which forward and backward visit FSDP units, and the all-gathers before each visit.

The order follows FSDP2. A unit is all-gathered for each call unless it is still unsharded. It is freed after forward if
it reshards, and always after backward. A unit that calls other units runs in *segments* around them: the root's
embedding runs first and its head last, so backward begins and ends in the root. Backward skips a unit if its parameters
and those of all earlier units are frozen, but FSDP2 still prefetches one unit in reverse forward order, whether or not
it is needed. A unit's gradients are complete after the backward pass of its first call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch

from simdist.compute_types import Checkpointing, MatmulDtype, PassOperators, derive_recomputation
from simdist.program import Worker, together
from simdist.program.forward_segment import CostScales, ForwardSegment

if TYPE_CHECKING:
    from simdist.parallelism.unit_layout import UnitLayout
    from simdist.workloads.workload import Unit


class SegmentPass(NamedTuple):
    """One entry of the forward or backward schedule: an uninterrupted piece (segment) of one FSDP unit's compute.

    A transformer block is one segment; the root unit has two, embedding and head. DDP is treated as unsharded FSDP.

    Attributes:
        gathers: Units that are all-gathered before the segment runs.
        weights: Number of the unit's parameter elements that the segment uses.
        runs: Whether anything is computed. False for a unit that backward skips but whose gradients are still reduced,
            because DDP's buckets cover all trainable parameters.
        completes: In backward, whether the unit's gradients are complete after this segment.
        frees: Whether the unit's unsharded parameters are freed after this segment.
        stretch: Position of the segment in the model's forward pass, or None if ``runs`` is False.
        forward_operators, backward_operators: Totals over each pass's matmul and attention kernels, or None if unknown.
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
    forward_operators: PassOperators | None = None
    backward_operators: PassOperators | None = None

    def scale(self, scales: CostScales | None) -> SegmentPass:
        """Return a copy whose forward and backward FLOPs are multiplied by the pair ``scales[unit name]``, if any."""
        if not scales or self.unit.name not in scales:
            return self
        forward, backward = scales[self.unit.name]
        return self._replace(
            forward_flops=self.forward_flops * forward,
            backward_flops=self.backward_flops * backward,
            forward_operators=self.forward_operators and self.forward_operators.resize_batch(forward),
            backward_operators=self.backward_operators and self.backward_operators.resize_batch(backward),
        )


class PassOrder(NamedTuple):
    """FSDP's schedule for one micro-batch: which units forward and backward compute, gather and free, in order."""

    forward: tuple[SegmentPass, ...]
    backward: tuple[SegmentPass, ...]


def sequential_segments(units: Sequence[Unit]) -> tuple[ForwardSegment, ...]:
    """Return the default forward schedule, in which the FSDP units run in order. Each call of a unit is one entry.

    The root unit is both first and last, as if it held the embedding and head. Its own FLOPs all go to the last entry.
    """
    segments = [_describe_call(unit, unit.calls) for unit in units if not unit.root for _ in range(unit.calls)]
    for unit in units:
        if unit.root:
            last = _describe_call(unit, 1)._replace(begins=not segments)
            segments = [ForwardSegment(unit.name, 0.0, 0.0, ends=False), *segments, last] if segments else [last]
    return tuple(segments)


def _describe_call(unit: Unit, calls: int) -> ForwardSegment:
    """Return the forward schedule's entry for a single call of an FSDP unit, with ``1 / calls`` of the unit's FLOPs."""
    forward, backward = (operators and operators.scale(1 / calls) for operators in unit.operators)
    segment = ForwardSegment(unit.name, unit.forward_flops / calls, unit.backward_flops / calls)
    return segment._replace(forward_operators=forward, backward_operators=backward)


def build_pass_order(units: Sequence[UnitLayout], stretches: Sequence[ForwardSegment], shards: int) -> PassOrder:
    """Return the order in which forward and backward run FSDP units, with the all-gathers before each visit.

    ``units`` starts with the root, if any. ``stretches`` are the parts of forward in execution order, each within one
    unit. ``shards`` is the FSDP group size; if it is 1, units are never freed and their single gather costs nothing.
    """
    by_name = {unit.name: unit for unit in units}
    fractions = _weight_fractions(stretches)
    unsharded: set[str] = set()

    def gathered(*needed: UnitLayout) -> tuple[UnitLayout, ...]:
        missing = tuple(unit for unit in dict.fromkeys(needed) if unit.name not in unsharded)
        unsharded.update(unit.name for unit in missing)
        return missing

    def of(index: int, gathers: tuple[UnitLayout, ...], frees: bool) -> SegmentPass:
        segment = stretches[index]
        unit = by_name[segment.unit]
        if frees:
            unsharded.discard(unit.name)
        weights = fractions[index] * unit.numel
        return SegmentPass(
            unit,
            gathers,
            segment.forward_flops,
            segment.backward_flops,
            weights,
            frees=frees,
            stretch=index,
            forward_operators=_set_weights(segment.forward_operators, weights),
            backward_operators=_set_weights(segment.backward_operators, 2 * weights),
        )

    forward = []
    for index, segment in enumerate(stretches):
        unit = by_name[segment.unit]
        forward.append(of(index, gathered(unit) if segment.begins else (), segment.ends and unit.regather))

    backward: list[SegmentPass] = []
    has_backward = [segment.differentiated and by_name[segment.unit].differentiated for segment in stretches]
    backward_order = [index for index in range(len(stretches))[::-1] if has_backward[index]]
    first = {stretches[index].unit: index for index in backward_order if stretches[index].begins}
    # FSDP2 prefetches the unit that finished forward just before this one, even if it has no backward pass.
    post_forward_order = [by_name[segment.unit] for segment in stretches if segment.ends]
    positions: dict[str, list[int]] = {}
    for position, unit in enumerate(post_forward_order):
        positions.setdefault(unit.name, []).append(position)
    extra_prefetch: tuple[UnitLayout, ...] = ()
    for index, following in zip(backward_order, (*backward_order[1:], None), strict=False):
        segment = stretches[index]
        unit = by_name[stretches[index].unit]
        gathers = (*extra_prefetch, *(gathered(unit) if segment.ends else ()))
        backward.append(of(index, gathers, False)._replace(completes=index == first[unit.name]))
        extra_prefetch = ()
        position = positions[unit.name].pop() if segment.ends else 0
        if position and (following is None or post_forward_order[position - 1].name != stretches[following].unit):
            extra_prefetch = gathered(post_forward_order[position - 1])
        if segment.begins and shards > 1:
            backward[-1] = backward[-1]._replace(frees=True)
            unsharded.discard(unit.name)
    if extra_prefetch:
        backward[-1] = backward[-1]._replace(gathers=(*backward[-1].gathers, *extra_prefetch))
    done = {segment.unit.name for segment in backward if segment.completes}
    backward += [
        SegmentPass(unit, (), runs=False, completes=True) for unit in units if unit.buffers and unit.name not in done
    ]
    return PassOrder(tuple(forward), tuple(backward))


def _set_weights(operators: PassOperators | None, weights: float) -> PassOperators | None:
    """Return a copy of a pass's FLOP and memory traffic counts, ``operators``, with its ``weights`` field replaced.

    That field counts the weight and weight-gradient elements that the pass accesses, whatever the batch size.
    """
    return operators and operators._replace(weights=weights)


def _weight_fractions(stretches: Sequence[ForwardSegment]) -> list[float]:
    """Return for each forward segment the fraction of its FSDP unit's weights that it reads, estimated from FLOPs.

    A segment is the part of a unit's forward between calls of other units. The fractions of one call sum to 1.
    """
    fractions = [0.0] * len(stretches)
    open_calls: dict[str, list[int]] = {}
    for index, segment in enumerate(stretches):
        call = open_calls.setdefault(segment.unit, [])
        call.append(index)
        if segment.ends:
            flops = [stretches[i].forward_flops for i in call]
            for i, work in zip(call, flops, strict=True):
                fractions[i] = work / sum(flops) if sum(flops) else float(i == call[0])
            del open_calls[segment.unit]
    return fractions


async def compute_forward(worker: Worker, segment: SegmentPass, format: MatmulDtype, float8: bool = False) -> None:
    """Simulate the compute time of ``segment``, a part of an FSDP unit's forward, with matmuls in dtype ``format``.

    With ``float8``, the matmuls of all units except the root are timed in float8.
    """
    forward = worker.labelled("forward", segment.unit.name)
    weights = segment.weights * getattr(torch, format).itemsize
    dtype = _select_matmul_dtype(segment, format, float8)
    await forward.compute_pass(segment.forward_flops, "forward", weights, dtype, segment.forward_operators)


async def compute_backward(
    worker: Worker, segment: SegmentPass, format: MatmulDtype, checkpointing: Checkpointing, float8: bool = False
) -> None:
    """Simulate the compute time of ``segment``, a part of an FSDP unit's backward, with matmuls in dtype ``format``.

    Activation ``checkpointing`` adds recomputation, and ``float8`` overrides ``format``. The root unit ignores both.
    """
    backward = worker.labelled("backward", segment.unit.name)
    weights = segment.weights * getattr(torch, format).itemsize
    dtype = _select_matmul_dtype(segment, format, float8)
    gradients = backward.compute_pass(
        segment.backward_flops, "backward", 2 * weights, dtype, segment.backward_operators
    )
    flops, operators = describe_recomputation(segment, checkpointing)
    if getattr(segment.unit.again, checkpointing) and not segment.unit.root and (flops or weights):
        # Issue the recomputation and the backward pass together, so that overlap scheduling treats them as one pass.
        await together(backward.compute_pass(flops, "forward", weights, dtype, operators), gradients)
    else:
        await gradients


def describe_recomputation(segment: SegmentPass, checkpointing: Checkpointing) -> tuple[float, PassOperators | None]:
    """Return the forward FLOPs that activation checkpointing repeats for ``segment``, a part of an FSDP unit's pass.

    The second result has the totals of the repeated matmul and attention kernels, or None if none are known or rerun.
    """
    share = 0.0 if segment.unit.root else getattr(segment.unit.again, checkpointing)
    flops = share * segment.forward_flops
    if not share or segment.forward_operators is None:
        return flops, None
    return flops, derive_recomputation(segment.forward_operators, segment.forward_flops, flops, checkpointing == "full")


def _select_matmul_dtype(segment: SegmentPass, format: MatmulDtype, float8: bool) -> MatmulDtype:
    # Float8 recipes leave the output head in 16 bits.
    return "float8" if float8 and not segment.unit.root else format
