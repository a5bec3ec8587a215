"""AdamW (Loshchilov & Hutter, arXiv 1711.05101), the reference that every other rule is compared with."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist.optimizers.base import Decay, Rule, Stack, optimizers
from simdist.program import Worker
from simdist.settings import PositiveFloat


class AdamWState(NamedTuple):
    """Running means of gradient and squared gradient, and how many steps they have seen (:meth:`Stack.counter`)."""

    mean: Tensor
    square: Tensor
    step: Tensor


class AdamWBase(Rule):
    """AdamW's step, for whichever parameters a rule takes itself.

    Attributes:
        betas: decay of the running means of gradients and of their squares, b1 and b2.
        eps: is added to the root of the latter.
    """

    betas: tuple[Decay, Decay] = (0.9, 0.95)
    eps: PositiveFloat = 1e-8

    elementwise: ClassVar[bool] = True
    # three for each running mean, the square, two corrections, root, sum, quotient, and the step's two
    operations: ClassVar[float] = 14.0

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> AdamWState:
        return AdamWState(torch.zeros_like(x), torch.zeros_like(x), stack.counter(x))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, AdamWState]:
        beta1, beta2 = self.betas
        step = state.step + 1
        mean = beta1 * state.mean + (1 - beta1) * grad
        square = beta2 * state.square + (1 - beta2) * grad.square()
        first, second = ((1 - beta**step).to(x.dtype) if step.ndim else 1 - beta**step for beta in self.betas)
        size = (square / second).sqrt() + self.eps
        return self.decayed(stack, x, lr) - lr * (mean / first) / size, AdamWState(mean, square, step)

    def state_bytes(self, state: Any, worker: Worker) -> float:
        return super().state_bytes((state.mean, state.square), worker)


@optimizers.register("adamw")
class AdamW(AdamWBase):
    """AdamW: Adam with decoupled weight decay; elementwise, so shards send nothing for it (arXiv 1711.05101).

    ``m <- b1 m + (1-b1) g``; ``v <- b2 v + (1-b2) g^2``;
    ``x <- (1 - lr wd) x - lr (m / (1-b1^t)) / (sqrt(v / (1-b2^t)) + eps)``. The default betas are those usual for
    language models, not torch's.
    """

    name: str = "adamw"
