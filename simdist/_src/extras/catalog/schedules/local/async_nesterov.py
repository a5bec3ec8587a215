"""Delayed Nesterov (Liu et al., arXiv 2401.09135), an outer optimizer for pseudo-gradients that arrive one by one."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import Fraction, PositiveFloat, PositiveInt, Settings, Tunable
from simdist._src.worker.program import Worker


class NesterovState(NamedTuple):
    """The parameters, the momentum, the sum of the pushes since its last update, and the number of all pushes."""

    params: Tensor
    momentum: Tensor
    total: Tensor
    pushes: int


class DelayedNesterov(Settings):
    """Nesterov momentum that is updated only on every N-th push, with the mean of those N pseudo-gradients.

    A push ``g`` subtracts ``lr * (share * momentum * m + g / N)`` from the parameters. The share is c, or
    ``1 - c N + c`` on the push that updates ``m``, so that N shares sum to one. With c = 0, N pushes equal one
    synchronous Nesterov step on their mean.

    Attributes:
        lr: The constant outer learning rate.
        momentum: The momentum decay.
        buffer_size: N, or null for the number of replicas. 1 is the naive baseline, a full Nesterov step for every
            push, which needs a smaller ``lr``.
        momentum_share: c, the share of the momentum that the pushes between its updates apply. At most 1 / N.
    """

    lr: Annotated[PositiveFloat, Tunable()] = 0.7
    momentum: Annotated[Fraction, Tunable(is_decay=True)] = 0.9
    buffer_size: PositiveInt | None = None
    momentum_share: Fraction = 0.0

    def init(self, params: Tensor) -> NesterovState:
        """Return the state before the first push."""
        return NesterovState(params, torch.zeros_like(params), torch.zeros_like(params), 0)

    def update(self, state: NesterovState, push: Tensor, replicas: int) -> NesterovState:
        """Apply the pseudo-gradient ``push``, which has the shape of the parameters."""
        size = self.buffer_size or replicas
        momentum, total, share = state.momentum, state.total + push, self.momentum_share
        if (state.pushes + 1) % size == 0:
            momentum, total = self.momentum * momentum + total / size, torch.zeros_like(total)
            share = 1 - share * size + share
        params = state.params - self.lr * (share * self.momentum * momentum + push / size)
        return NesterovState(params, momentum, total, state.pushes + 1)

    async def record_cost(self, worker: Worker, push: Tensor) -> None:
        """Simulate :meth:`update` as one fused kernel that reads the push, and reads and writes the state."""
        await worker.labelled("optimizer", "outer").compute(
            8.0 * push.numel(), "update", memory_bytes=7 * worker.ops.own_bytes(push), work="elementwise", kernels=1
        )
