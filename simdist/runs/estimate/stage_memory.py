"""The memory of a pipeline stage during a step."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import TYPE_CHECKING

from simdist.parallelism.memory_model import ElementSizes, MemorySnapshot, MemoryTracker
from simdist.workloads.workload import Footprint

if TYPE_CHECKING:
    from simdist.schedules import Job


def track_stage_memory(
    job: Job, footprints: Sequence[Footprint] | None, widths: ElementSizes, ahead: int, update: float
) -> list[MemorySnapshot]:
    """Return a stage's memory through its first two micro-batches and its update.

    A stage with n micro-batches in flight holds the saved activations of n - 1 others while it runs one.

    Args:
        job: The job of the stage.
        footprints: The activation memory of each forward segment of the whole model.
        ahead, update: See :class:`MemoryTracker`.
    """
    stage, layout = job.stage, job.layout()
    assert stage is not None
    own = None if footprints is None else [_merge(footprints[part.start : part.stop]) for part in stage.segments]
    # A pipeline does not keep the model's output.
    own = own and [one._replace(kept=one.kept - one.held, held=0.0) for one in own]
    saved = sum(one.kept for one in own or ())
    # Without further micro-batches, as under GPipe, each backward pass frees one for good.
    others = stage.in_flight - 1, stage.in_flight - 1 - (job.accumulate == stage.in_flight)
    borrowed = float(sum(prod(param.shape) for param in stage.borrowed))
    stays = layout.mesh.shards > 1 and not job.reshard_after_forward and not layout.keeps_params
    gathered = sum(piece.size * piece._count_shards(layout.mesh) for piece in layout.pieces.values()) * widths.working
    snapshots = MemoryTracker(
        layout, own, widths, 0 if stays else ahead, min(2, job.accumulate), True, update
    ).snapshots()
    return [
        moment._replace(
            parameters=(gathered if stays else moment.parameters) + borrowed * widths.working,
            unreduced=moment.unreduced + borrowed * widths.reduced,
            activations=moment.activations + others[moment.micro] * saved,
        )
        if moment.what in ("forward", "backward")
        else moment
        for moment in snapshots
    ]


def _merge(footprints: Sequence[Footprint]) -> Footprint:
    """Return the footprint of consecutive segments that run as one."""
    merged, *rest = footprints
    for later in rest:
        merged = Footprint(
            max(merged.forward, merged.kept + later.forward),
            merged.kept + later.kept,
            merged.held + later.held,
            max(merged.backward - later.kept, later.backward),
            merged.gradients + later.gradients,
        )
    return merged
