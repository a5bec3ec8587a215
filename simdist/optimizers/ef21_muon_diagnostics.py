"""Diagnostics of EF21-Muon's momentum estimate. Measuring them costs no simulated bytes or time."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist.optimizers.base import Stack
from simdist.program import Worker
from simdist.program.replica_drift import measure_drift


async def record_estimate_diagnostics(
    stack: Stack, worker: Worker, momentum: Tensor, own: Tensor, estimate: Tensor
) -> None:
    """Record one diagnostics row per matrix after the step.

    All tensor arguments hold this worker's rows, ``[..., matrices, rows, cols]``. M_j is replica j's momentum, G_j its
    compressed estimate, and G the running mean of the G_j that all replicas share. The recorded values are:

    - ``estimate_error``: ``||G - mean M_j||_F / ||mean M_j||_F``, the remaining compression error;
    - ``invariant``: ``||G - mean G_j||_F / ||G||_F``, which should be rounding error only;
    - ``condition``, ``condition_exact``: smallest over largest singular value of G and of mean M_j. Directions with
      singular values near zero still take full-size steps, even if they are noise;
    - ``state_norm``, ``state_drift``: :func:`simdist.program.replica_drift.measure_drift` of the G_j over replicas.

    A ratio with a zero denominator is recorded as zero.
    """
    mesh = worker.mesh.measuring()
    mean_momentum, mean_own = await mesh.replicas.mean(momentum.double()), await mesh.replicas.mean(own.double())
    estimate64 = estimate.double()
    parts = (estimate64 - mean_momentum, mean_momentum, estimate64 - mean_own, estimate64)
    squares = [await mesh.shards.sum(part.square().sum((-2, -1))) for part in parts]
    conditions = []
    for rows in (estimate64, mean_momentum):
        whole = await mesh.shards.all_gather(rows, -2)
        conditions.append(_condition(whole[..., : stack.shape[0], :]))
    drift = await measure_drift(worker, own)
    columns = {
        "estimate_error": _ratio(squares[0], squares[1]).sqrt(),
        "invariant": _ratio(squares[2], squares[3]).sqrt(),
        "condition": conditions[0],
        "condition_exact": conditions[1],
        "state_norm": drift.norm,
        "state_drift": drift.drift,
    }
    for i, name in enumerate(stack.names):
        worker.observe(matrix=name, **{key: value[..., i] for key, value in columns.items()})


def _condition(x: Tensor) -> Tensor:
    """Return the ratio of smallest to largest singular value, or NaN for a non-finite matrix."""
    finite = x.isfinite().all(-1).all(-1)
    values = torch.linalg.svdvals(torch.where(finite[..., None, None], x, 0))
    return torch.where(finite, _ratio(values[..., -1], values[..., 0]), torch.nan)


def _ratio(numerator: Tensor, denominator: Tensor) -> Tensor:
    positive = denominator > 0
    return torch.where(positive, numerator / torch.where(positive, denominator, 1), 0)
