"""Notes for gradient clipping across replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simdist.schedules import Job


def review_clipping(job: Job) -> list[str]:
    """Return notes if ``clip_grad_scope`` has no effect or adds an all-reduce to the training step of ``job``."""
    if job.clips_before_averaging:
        return []
    if job.clips_replicas:
        reason = "clip_grad_norm is null" if job.clip_grad_norm is None else "no step averages gradients over replicas"
        return [f"clip_grad_scope: replica has no effect because {reason}"]
    if job.clip_grad_norm is None or all(piece.synced for piece in job.layout().moving):
        return []
    return [
        (
            f"clip_grad_norm: {job.rule.name} never forms the mean gradient, so its norm costs an extra all-reduce of "
            "the gradients in every step; clip_grad_scope: replica clips each replica's own gradient without it"
        )
    ]
