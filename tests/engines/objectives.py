"""Test objectives with one batch per worker and optional support for concatenation and vectorization."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from simdist._src.worker.program.objective import MicroBatch, Objective, Params, RngKey


def objective(
    loss: Callable[[Params, Any], Tensor], batch: Callable[[int], Any], *, mean: bool = True, **more: Any
) -> Objective:
    """Return the objective of one batch for each worker; ``mean``: its loss is a mean over equal examples."""

    def run(params: Params, buffers: Params, micro: MicroBatch) -> tuple[Tensor, Params]:
        return loss(params, micro.data), buffers

    return Objective(
        run, lambda worker: [MicroBatch(batch(worker), RngKey(worker, 1))], joins=mean, vectorises=mean, **more
    )
