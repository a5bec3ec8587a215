"""Order and timing of gradient readiness within the backward pass of an FSDP unit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import NamedTuple

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.models.flops.grad_readiness import BackwardSnapshot
from simdist._src.models.workload import InOrder, ParamSpec
from simdist._src.worker.program.forward_segment import ForwardSegment


class RecordedBackward(NamedTuple):
    """Gradient readiness recorded during one backward pass.

    A part is an uninterrupted piece of one FSDP unit's call in this pass. Segments are the corresponding pieces of the
    model's average pass.

    Attributes:
        gradients: For each parameter, the progress of the pass when its gradient became ready, earliest first.
        segment_of_part: The forward segment index of each part of the pass.
        flops: The total backward FLOPs of each part.
    """

    gradients: Mapping[str, BackwardSnapshot]
    segment_of_part: Sequence[int]
    flops: Mapping[int, float]

    def fraction_done(self, flops: Mapping[int, float], stretch: int) -> float:
        """Return the completed fraction of the backward FLOPs of the pass's segment with index ``stretch``.

        ``flops`` holds the backward FLOPs done so far, with the same keys as :attr:`flops`.
        """

        def own(flops: Mapping[int, float]) -> float:
            return sum(size for part, size in flops.items() if self.segment_of_part[part] == stretch)

        total = own(self.flops)
        return own(flops) / total if total else 1.0


def gradients_in_order(
    unit: str,
    specs: Sequence[ParamSpec],
    numbered: Mapping[str, int],
    passes: Sequence[RecordedBackward],
    stretches: Sequence[ForwardSegment],
) -> InOrder:
    """Return the gradients of one FSDP unit in the order in which they become ready during the backward pass.

    Args:
        specs: The names and shapes of the unit's parameters.
        numbered: The 1-based registration index of each module parameter. Specs called ``name.0``, ``name.1``, ... are
            slices of the fused parameter ``name``.
        passes: Recorded backward passes. Each gradient's timing comes from the first pass that produced it.
        stretches: The forward pass in execution order, as uninterrupted pieces of the units' calls.
    """
    indices: dict[str, list[int]] = {}
    for index, spec in enumerate(specs):
        if spec.trained:
            indices.setdefault(spec.name if spec.name in numbered else spec.name.rpartition(".")[0], []).append(index)
    segments = [number for number, item in enumerate(stretches) if item.unit == unit]
    seen: dict[str, GradientReadiness] = {}
    for item in passes:
        for name, snapshot in item.gradients.items():
            if name in indices and name not in seen:
                seen[name] = _readiness(item, snapshot, segments)
    # An unused parameter has a zero gradient, which is ready from the start.
    gradients = {
        name: GradientReadiness(0, 0.0, max(0, len(segments) - 1)) for name in indices if name not in seen
    } | seen
    order = sorted(gradients, key=lambda name: (-gradients[name].passes_left, gradients[name].done))
    numels = {name: sum(prod(specs[index].shape) for index in group) for name, group in indices.items()}
    return tuple(
        (tuple(indices[name]), replace(gradients[name], numbers=numels[name], registered=numbered[name]))
        for name in order
    )


def _readiness(recorded: RecordedBackward, snapshot: BackwardSnapshot, segments: Sequence[int]) -> GradientReadiness:
    """Convert ``snapshot``, taken when a gradient became ready, to a point in its own FSDP unit's backward pass.

    ``segments`` holds the indices of the pieces of the forward pass that belong to that unit.
    """
    current = recorded.segment_of_part[snapshot.owner]
    later = sum(index < current for index in segments)
    if current in segments:
        return GradientReadiness(0, recorded.fraction_done(snapshot.flops, current), later)
    # The parameter was used outside its unit. Its gradient is ready at the start of the unit's next backward segment
    # or, if none remains, at the end.
    return GradientReadiness(0, 0.0, later - 1) if later else GradientReadiness(0)
