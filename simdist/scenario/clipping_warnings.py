"""Checks and notes for gradient clipping across replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simdist.errors import InputError

if TYPE_CHECKING:
    from simdist.schedules import Job


def review_clipping(job: Job) -> list[str]:
    """Return notes if ``clip_grad_scope`` has no effect or adds an all-reduce to the training step of ``job``.

    Raises:
        InputError: if gradients would have to be averaged before their norm is known.
    """
    if job.clips_before_averaging:
        if job.gradient_sync == "by_unit":
            raise InputError(
                "mesh.gradient_sync: got 'by_unit' with clip_grad_scope 'replica', which needs a replica's whole "
                "gradient before any of it is averaged; expected 'once' or null"
            )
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
