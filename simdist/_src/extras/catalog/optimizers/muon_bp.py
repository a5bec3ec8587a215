"""MuonBP (Khaled et al., arXiv 2510.16981): Muon on local shards, with periodic steps on full matrices.

A block step orthogonalizes each worker's rows as a separate matrix and sends nothing. A full step is a Muon step and
has Muon's communication (:mod:`simdist._src.training.optimizers.matrix_gather`), so the average traffic is Muon's
divided by ``period``. There is one block per shard, so results depend on the mesh. Without sharding, both kinds of step
orthogonalize the full matrix.

This implementation is based on the abstract and a secondary formula page, not on the full paper. They specify the two
kinds of step, full steps at every multiple of the period from step 0, momentum as a sum, two learning rates, and a
scale based on the shape being orthogonalized. It is unconfirmed whether the experiments use Nesterov momentum, and
which learning rate weight decay uses on block steps (here always ``lr``, so that the decay is independent of the
period).
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.training.optimizers.base import Stack, optimizers
from simdist._src.training.optimizers.muon import MuonBase
from simdist._src.training.optimizers.spectral import Scale, update_scale
from simdist._src.worker.linalg.zero_padding import pad_batch
from simdist._src.worker.program import Worker


class MuonBPState(NamedTuple):
    """MuonBP state: this worker's rows of the momentum, and the step count (a scalar tensor)."""

    momentum: Tensor
    step: Tensor


@optimizers.register("muon_bp")
class MuonBP(MuonBase):
    """MuonBP: Muon on each shard's own rows, and on full matrices every ``period`` steps (arXiv 2510.16981).

    ``lr`` applies to steps on full matrices and ``block_lr`` to the per-shard (block) steps; the schedule scales both.
    ``scale`` uses the shape being orthogonalized: m x n in full steps and ``ceil(m / shards)`` x n in block steps, even
    for a last shard with fewer rows.

    Bytes: As ``muon`` in full steps. On a sharded mesh, block steps send nothing.

    Deviations: Based on the abstract and a secondary source, not the full paper. The public code splits by columns,
    averages the momentum (``convention: ema``) and halves the rate of block steps (``block_lr``).

    Checked against: Recorded outputs of the third-party armanbolatov/llm-baselines 1177da9
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        period: number of steps from one full step to the next.
        block_lr: learning rate of block steps; null uses ``lr``.
    """

    name: str = "muon_bp"
    convention: Literal["sum", "ema"] = "sum"
    nesterov: bool = False
    scale: Scale = "rms"
    period: PositiveInt = 5
    block_lr: PositiveFloat | None = None

    @property
    def cycle(self) -> int:
        return self.period

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> MuonBPState:
        return MuonBPState(torch.zeros_like(x), torch.zeros((), dtype=torch.int64))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, MuonBPState]:
        momentum, direction = self.accumulate(state.momentum, grad)
        m, n = stack.shape
        rate = lr
        if int(state.step) % self.period == 0:
            orthogonal = await self.whole_update(stack, direction, worker)
        else:
            m = stack.rows
            rate *= 1.0 if self.block_lr is None else self.block_lr / self.lr
            real = direction.narrow(-3, 0, len(stack.names))
            orthogonal = pad_batch(await self.orthogonalise(real, worker), -3, stack.count)
        outputs, inputs = (n, m) if stack.inputs_first else (m, n)
        step = rate * update_scale(self.scale, outputs, inputs, min(m, n))
        return self.decayed(stack, x, lr) - step * orthogonal, MuonBPState(momentum, state.step + 1)
