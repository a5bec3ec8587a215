"""The order in which FSDP2 all-gathers, runs and frees its units during the forward and backward passes.

A unit is all-gathered for each call unless it is still unsharded. It is freed after backward, and also after forward
with ``reshard_after_forward``. Calls of nested units divide a unit's computation into *segments*. For example, the root
unit has two segments: the embedding and the head. Backward skips a frozen unit if all earlier units are frozen too.
FSDP2 may still prefetch a skipped unit. A unit's gradients are complete after the backward pass of its first call.

With ``reshard_after_forward=N``, a worker keeps 1/N of each unit that it frees after forward. These *secondary shards*
(hpZ in ZeRO++) serve the unit's next all-gather, which spans only N workers and frees them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from simdist._src.base.compute_types import Checkpointing, DtypeFlops, MatmulDtype, PassOperators, derive_recomputation
from simdist._src.models.workload import Unit
from simdist._src.training.parallelism.dtype_split import PassPart, split_by_dtype
from simdist._src.training.parallelism.unit_layout import UnitLayout
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.forward_segment import CostScales, ForwardSegment


class SegmentPass(NamedTuple):
    """One entry of the forward or backward schedule: an uninterrupted piece (segment) of one FSDP unit's compute.

    A transformer block is one segment; the root unit has two, embedding and head. DDP is treated as unsharded FSDP.

    Attributes:
        gathers: Units that are all-gathered before the segment runs.
        weights: Number of the unit's parameter elements that the segment uses.
        runs: False if backward skips the unit. The entry then only reduces the unit's gradients, because DDP's buckets
            cover all trainable parameters.
        completes: In backward, whether the unit's gradients are complete after this segment.
        frees: Whether the unit's unsharded parameters are freed after this segment.
        stretch: Position of the segment in the model's forward pass, or None if ``runs`` is False.
        forward_operators, backward_operators: FLOP, element and kernel counts of matmuls and attention, if known.
        dtypes: The proportions of the dtypes in which its matmuls run, if any differs from that of the parameters.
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
    dtypes: tuple[DtypeFlops, ...] = ()

    def scale(self, scales: CostScales | None) -> SegmentPass:
        """Return this piece of an FSDP unit's computation with its FLOPs rescaled, e.g. for a longer sequence.

        ``scales`` is ``{FSDP unit name: (forward factor, backward factor)}``. An unlisted unit keeps its FLOPs.
        """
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
    """FSDP's schedule for one micro-batch. For each pass, it lists the units' computations and all-gathers in order."""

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
    """Return the compute cost of one call of an FSDP unit that the model calls ``calls`` times per forward pass."""
    forward, backward = (operators and operators.scale(1 / calls) for operators in unit.operators)
    segment = ForwardSegment(unit.name, unit.forward_flops / calls, unit.backward_flops / calls)
    return segment._replace(forward_operators=forward, backward_operators=backward)


def build_pass_order(
    units: Sequence[UnitLayout], stretches: Sequence[ForwardSegment], shards: int, keeps_secondary: bool = False
) -> PassOrder:
    """Return FSDP's schedule for one micro-batch: the order in which units are all-gathered, run and freed.

    ``units`` starts with the root, if any. ``stretches`` is the model's forward pass, cut wherever a unit is entered or
    left. ``shards`` is the FSDP group size. With one shard, units are never freed and all-gathers cost nothing.
    ``keeps_secondary`` is whether forward leaves secondary shards.
    """
    by_name = {unit.name: unit for unit in units}
    fractions = _weight_fractions(stretches)
    unsharded: set[str] = set()
    secondary: set[str] = set()

    def gather_missing(*needed: UnitLayout) -> tuple[UnitLayout, ...]:
        missing = tuple(unit for unit in dict.fromkeys(needed) if unit.name not in unsharded)
        unsharded.update(unit.name for unit in missing)
        gathers = tuple(replace(unit, is_secondary=True) if unit.name in secondary else unit for unit in missing)
        secondary.difference_update(unit.name for unit in missing)
        return gathers

    def make_pass(index: int, gathers: tuple[UnitLayout, ...], frees: bool) -> SegmentPass:
        segment = stretches[index]
        unit = by_name[segment.unit]
        if frees:
            unsharded.discard(unit.name)
            if keeps_secondary:
                secondary.add(unit.name)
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
            dtypes=segment.dtypes,
        )

    forward = []
    for index, segment in enumerate(stretches):
        unit = by_name[segment.unit]
        forward.append(make_pass(index, gather_missing(unit) if segment.begins else (), segment.ends and unit.regather))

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
        gathers = (*extra_prefetch, *(gather_missing(unit) if segment.ends else ()))
        backward.append(make_pass(index, gathers, False)._replace(completes=index == first[unit.name]))
        extra_prefetch = ()
        position = positions[unit.name].pop() if segment.ends else 0
        if position and (following is None or post_forward_order[position - 1].name != stretches[following].unit):
            extra_prefetch = gather_missing(post_forward_order[position - 1])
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
    """Return a copy of the cost estimate ``operators`` that counts ``weights`` weight and weight-gradient elements."""
    return operators and operators._replace(weights=weights)


def _weight_fractions(stretches: Sequence[ForwardSegment]) -> list[float]:
    """Divide each FSDP unit's weights among its segments in proportion to FLOPs; return one fraction per segment.

    A segment is the part of a unit's forward pass between calls of other units. Fractions sum to 1 per call of a unit.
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
    """Simulate the forward compute time of ``segment``, the part of an FSDP unit between calls of other units.

    Matmuls that run in the parameters' dtype are timed in ``format``. ``float8`` overrides that except in the root.
    """
    weights = segment.weights * getattr(torch, format).itemsize
    whole = PassPart(_select_matmul_dtype(segment, format, float8), segment.forward_flops, segment.forward_operators)
    parts = split_by_dtype(whole, segment.dtypes)
    await issue_parts(worker.labelled("forward", segment.unit.name), [("forward", weights, parts)])


async def compute_backward(
    worker: Worker, segment: SegmentPass, format: MatmulDtype, checkpointing: Checkpointing, float8: bool = False
) -> None:
    """Like :func:`compute_forward`, for the backward pass and what activation ``checkpointing`` recomputes in it."""
    weights = segment.weights * getattr(torch, format).itemsize
    dtype = _select_matmul_dtype(segment, format, float8)
    whole = PassPart(dtype, segment.backward_flops, segment.backward_operators)
    passes = [("backward", 2 * weights, split_by_dtype(whole, segment.dtypes, backward=True))]
    flops, operators = describe_recomputation(segment, checkpointing)
    if getattr(segment.unit.again, checkpointing) and not segment.unit.root and (flops or weights):
        passes.insert(0, ("forward", weights, split_by_dtype(PassPart(dtype, flops, operators), segment.dtypes)))
    await issue_parts(worker.labelled("backward", segment.unit.name), passes)


async def issue_parts(worker: Worker, passes: Sequence[tuple[str, float, Sequence[PassPart]]]) -> None:
    """Simulate the time of ``passes``: each has a name, bytes of memory traffic, and its parts by dtype.

    They are issued together, so that overlap scheduling treats them as one pass.
    """
    calls = [
        worker.compute_pass(part.flops, what, part.share * memory_bytes, part.dtype, part.operators)
        for what, memory_bytes, parts in passes
        for part in parts
    ]
    await (together(*calls) if calls[1:] else calls[0])


def describe_recomputation(segment: SegmentPass, checkpointing: Checkpointing) -> tuple[float, PassOperators | None]:
    """Return the forward FLOPs that activation checkpointing repeats for ``segment``, a part of an FSDP unit's pass.

    The second result is the cost of the repeated matmuls and attention. It is None if that cost is zero or unknown.
    """
    share = 0.0 if segment.unit.root else getattr(segment.unit.again, checkpointing)
    flops = share * segment.forward_flops
    if not share or segment.forward_operators is None:
        return flops, None
    return flops, derive_recomputation(segment.forward_operators, segment.forward_flops, flops, checkpointing == "full")


def _select_matmul_dtype(segment: SegmentPass, format: MatmulDtype, float8: bool) -> MatmulDtype:
    # Float8 recipes leave the output head in 16 bits.
    return "float8" if float8 and not segment.unit.root else format
