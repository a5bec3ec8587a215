"""Lion (Chen et al., arXiv 2302.06675): the sign of an interpolated momentum."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import start_average
from simdist._src.worker.program import Worker


class LionState(NamedTuple):
    """Lion state: the moving average of the gradient, with the parameter's shape."""

    momentum: Tensor


@optimizers.register("lion")
class Lion(Rule):
    """Lion: elementwise steps of equal magnitude along the sign of an interpolated momentum (arXiv 2302.06675).

    For parameter x, gradient g and momentum m: ``x <- (1 - lr wd) x - lr sign(b1 m + (1-b1) g)``; ``m <- b2 m + (1-b2)
    g``, with ``sign(0) = 0``.

    The default betas are the paper's. The paper uses (0.95, 0.98) for language models, and microsoft/dion uses (0.9,
    0.95). The paper recommends a learning rate 3 to 10 times smaller than AdamW's and a weight decay that is larger by
    the same factor.

    Bytes: None.

    Checked against: pytorch_optimizer (``tests/training/optimizers/test_third_party_optimizers.py``).

    Attributes:
        betas: (b1, b2): the weight of the momentum in the update direction, and the momentum's decay rate.
    """

    name: str = "lion"
    betas: tuple[Decay, Decay] = (0.9, 0.99)

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> LionState:
        return LionState(start_average(x, self.betas[1]))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, LionState]:
        beta1, beta2 = self.betas
        direction = (beta1 * state.momentum + (1 - beta1) * grad).sign()
        momentum = beta2 * state.momentum + (1 - beta2) * grad
        return self.decayed(stack, x, lr) - lr * direction, LionState(momentum)
