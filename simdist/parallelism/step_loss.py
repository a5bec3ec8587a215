"""The reported loss of a training step, from the vectors that ``Objective.tracked_params`` describes."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist.parallelism.job import Job
from simdist.parallelism.layout import Values

#: A smaller share of labeled micro-batches is rounding error.
_MIN_SHARE = 1e-6


def summarize_losses(job: Job, means: Sequence[Tensor]) -> tuple[Tensor | None, Values]:
    """Return the mean loss of the micro-batches with labels, if any, and whether each parameter got a gradient.

    Args:
        means: For each gradient reduction of the step, the workers' mean loss or loss vector.
    """
    losses = [x[..., 0] for x in means] if job.told else list(means)
    loss = torch.stack(losses).sum(0) if len(losses) > 1 else losses[0]
    if not job.told:
        return loss, {}
    end = 1 + len(job.told)
    usage = torch.stack([x[..., 1:end] for x in means]).sum(0)
    reached = dict(zip(job.told, (usage > 0).unbind(-1), strict=True))
    # The count is absent in plans, and in the messages of older checkpoints.
    unlabeled = torch.cat([x[..., end:] for x in means], -1).sum(-1)
    if unlabeled.is_meta or not unlabeled.any():
        return loss, reached
    labeled = 1 - unlabeled / job.accumulate
    return (loss / labeled if labeled.min() > _MIN_SHARE else None), reached
