"""NAG-GS, a semi-implicit accelerated gradient method."""

from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist.optimizers import Rule, Stack
from simdist.program import Worker
from simdist.settings import NonNegativeFloat, PositiveFloat


class _State(NamedTuple):
    momentum: Tensor  # v - x


class NAGGS(Rule):
    """NAG-GS: Nesterov's accelerated gradient with a Gauss-Seidel discretization (arXiv 2209.14937).

    With ``a = lr / (1 + lr)`` and ``b = lr mu / (lr mu + gamma)``: ``v <- (1-b) v + b x - (b / mu) g`` and ``x <-
    (1-a) x + a v``, where v starts at x.

    Bytes: Only the gradient.

    Deviations: The formula is that of naggsopt/naggs, where gamma stays constant; how the paper updates it is
    unconfirmed. The state is ``v - x``, so v moves along when a schedule or weight decay changes x.

    Checked against: Five recorded steps of that code, and a closed form
    (``tests/extras/catalog/contrib/test_optimizers.py``).

    Attributes:
        mu: the assumed strong convexity, which pulls v toward x.
        gamma: the inertia of v.
    """

    name: str = "nag_gs"
    mu: NonNegativeFloat = 1.0
    gamma: PositiveFloat = 1.0

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> _State:
        return _State(torch.zeros_like(x))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, _State]:
        momentum = (self.gamma * state.momentum - lr * grad) / ((lr * self.mu + self.gamma) * (1 + lr))
        return self.decayed(stack, x, lr) + lr * momentum, _State(momentum)
