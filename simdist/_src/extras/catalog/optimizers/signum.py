"""signSGD and Signum (Bernstein et al., arXiv 1802.04434): the sign of the gradient or of its momentum.

This is the single-worker algorithm on the global batch: the sign is taken after the gradient is averaged over all
workers. The paper's distributed form replaces gradient averaging with a majority vote over the workers' signs; see
:mod:`simdist._src.extras.catalog.aggregation.majority_vote`.
"""

from __future__ import annotations

from typing import Any, ClassVar, Literal, NamedTuple

from torch import Tensor

from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import MomentOrder, start_average
from simdist._src.training.optimizers.padding import non_padding_mask
from simdist._src.worker.program import Worker


class SignumState(NamedTuple):
    """Signum state: the moving average of the gradient, with the parameter's shape."""

    momentum: Tensor


@optimizers.register("signum")
class Signum(Rule):
    """Signum: steps along the sign of the averaged gradient's momentum; signSGD if momentum=0 (arXiv 1802.04434).

    For parameter x and gradient g: ``m <- beta m + (1-beta) g``; ``x <- (1 - lr wd) x - lr sign(m)``, with beta =
    ``momentum``.

    Bytes: None. The compressor ``majority_vote`` is the distributed form, which sends only signs.

    Checked against: pytorch_optimizer (``tests/training/optimizers/test_third_party_optimizers.py``).

    Attributes:
        momentum: decay rate of the gradient's moving average; 0 gives signSGD.
        sign_of_zero: value of sign(0): 0 as in most implementations, or 1 as in a one-bit encoding.
    """

    name: str = "signum"
    momentum: Decay = 0.9
    sign_of_zero: Literal[0, 1] = 0

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> SignumState:
        return SignumState(start_average(x, self.momentum))

    def describe_moments(self) -> dict[str, MomentOrder]:
        return {"momentum": 1} if self.momentum else {}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, SignumState]:
        momentum = self.momentum * state.momentum + (1 - self.momentum) * grad
        direction = momentum.sign()
        if self.sign_of_zero == 1:
            # Padding is zero too, but must not be updated.
            zeros = (momentum == 0) & non_padding_mask(stack, momentum, worker)
            direction = direction + zeros.to(direction)
        return self.decayed(stack, x, lr) - lr * direction, SignumState(momentum)
