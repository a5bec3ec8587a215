"""Legacy memory fields of ``plan.json`` (a dry run's output), computed from the current memory model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simdist.compute_types import Checkpointing
    from simdist.parallelism.memory_model import MemorySnapshot


def summarize_memory(
    held: float, moments: Mapping[Checkpointing, Sequence[MemorySnapshot]], known: bool
) -> dict[str, float | None]:
    """Return one worker's peak bytes, in total and by category. The categories peak at different points of a step.

    Args:
        held: bytes kept between steps.
        moments: memory snapshots over a step, under each activation checkpointing mode that the model supports.
        known: whether the workload reports its activations.
    """
    plain = moments.get("none", next(iter(moments.values())))
    checkpointed = moments.get("full", plain)
    sharded = any(moment.buffers or moment.reduced for moment in plain)  # DDP reduces its gradients in place
    return {
        "gradients_bytes": max(moment.reduced if sharded else moment.unreduced for moment in plain),
        "unsharded_bytes": max(moment.parameters + moment.unreduced for moment in plain) if sharded else 0.0,
        "activations_bytes": _measure_activations(plain) if known else None,
        "checkpointed_activations_bytes": _measure_activations(checkpointed) if known else None,
        "total_bytes": held + max(moment.total for moment in plain),
        "total_with_checkpointing_bytes": held + max(moment.total for moment in checkpointed),
    }


def _measure_activations(moments: Sequence[MemorySnapshot]) -> float:
    return max((moment.activations + moment.working for moment in moments if moment.what != "optimizer"), default=0.0)
