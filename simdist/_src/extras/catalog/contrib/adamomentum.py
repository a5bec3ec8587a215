"""AdaMomentum, which its authors later renamed AdaM3."""

from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from simdist.optimizers import Decay, Rule, Stack, start_average
from simdist.program import Worker
from simdist.program.state_layout import StateLayout
from simdist.settings import PositiveFloat


class _State(NamedTuple):
    mean: Tensor
    square: Tensor
    step: Tensor


class AdaMomentum(Rule):
    """AdaMomentum (AdaM3): Adam whose second moment averages the squared momentum (arXiv 2106.11514).

    ``m <- b1 m + (1-b1) g``; ``v <- b2 v + (1-b2) m^2 + eps``; ``x <- (1 - lr wd) x - lr (m / (1-b1^t)) / sqrt(v /
    (1-b2^t))``. The first step is ``1 / (1-b1)`` times as long as Adam's.

    Bytes: Only the gradient.

    Deviations: The formula is that of wyzjack/AdaM3; the paper's text, and its eps for each task, are unconfirmed.

    Checked against: Five recorded steps of that code, and a closed form
    (``tests/extras/catalog/contrib/test_optimizers.py``).

    Attributes:
        betas: decay rates (b1, b2) of the two moving averages.
        eps: term that accumulates in the second moment. The authors' CIFAR script uses 1e-8.
    """

    name: str = "adamomentum"
    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: PositiveFloat = 1e-16

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> _State:
        mean, square = (start_average(x, beta) for beta in self.betas)
        return _State(mean, square, stack.counter(x))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"step": "shared"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, _State]:
        (beta1, beta2), step = self.betas, state.step + 1
        mean = beta1 * state.mean + (1 - beta1) * grad
        square = beta2 * state.square + (1 - beta2) * mean.square() + self.eps
        correction = ((1 - beta2**step).sqrt() / (1 - beta1**step)).to(x.dtype)
        return self.decayed(stack, x, lr) - lr * correction * mean / square.sqrt(), _State(mean, square, step)
