"""NAdam (Dozat 2016, ICLR workshop): Adam with Nesterov momentum."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from simdist._src.base.settings import NonNegativeFloat, PositiveFloat
from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import MomentOrder, bound_adam_mean, start_average
from simdist._src.worker.linalg.blockwise import map_blockwise
from simdist._src.worker.program import Worker
from simdist._src.worker.program.state_layout import StateLayout


class NAdamState(NamedTuple):
    """NAdam state: first and second moment estimates, the step count, and the product of the momentum weights."""

    mean: Tensor
    square: Tensor
    step: Tensor
    product: Tensor


@optimizers.register("nadam")
class NAdam(Rule):
    """NAdam with decoupled weight decay; its look-ahead offsets the delay of asynchronous pipelines.

    With Adam's moments m and v, ``mu_t = b1 (1 - 0.96^(t psi) / 2)`` and their product ``p_t``, the update is
    ``x <- (1 - lr wd) x - lr ((1 - mu_t) g / (1 - p_t) + mu_(t+1) m / (1 - p_(t+1))) / (sqrt(v / (1 - b2^t)) + eps)``,
    as in ``torch.optim.NAdam``. The default b1 is that of Ajanthan et al. (arXiv 2505.01099); PyTorch's is 0.9.

    Paper: Dozat 2016.

    Bytes: None.

    Checked against: ``torch.optim.NAdam``, as the optimizer of an asynchronous pipeline
    (``tests/extras/catalog/schedules/pipeline/test_asynchronous.py``).

    Attributes:
        betas: decay rates (b1, b2) of the moving averages of the gradient and its square.
        eps: term added to the denominator for numerical stability.
        momentum_decay: psi, the rate at which the momentum's weight rises from b1 / 2 to b1.
    """

    name: str = "nadam"
    betas: tuple[Decay, Decay] = (0.99, 0.999)
    eps: PositiveFloat = 1e-8
    momentum_decay: NonNegativeFloat = 0.004

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> NAdamState:
        mean, square = (start_average(x, beta) for beta in self.betas)
        return NAdamState(mean, square, stack.counter(x), stack.counter(x) + 1)

    def describe_state(self) -> dict[str, StateLayout]:
        return {"step": "shared", "product": "shared"}

    def describe_moments(self) -> dict[str, MomentOrder]:
        moments: dict[str, MomentOrder] = {"mean": 1, "square": 2}
        return {name: order for name, order in moments.items() if self.betas[order - 1]}

    def bound_moments(self, state: Any) -> Any:
        return state._replace(mean=bound_adam_mean(state.mean, state.square, self.betas))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, NAdamState]:
        beta1, beta2 = self.betas
        step = state.step + 1
        now, following = (beta1 * (1 - 0.96 ** (t * self.momentum_decay) / 2) for t in (step, step + 1))
        product = state.product * now
        factors = (1 - now) / (1 - product), following / (1 - product * following), 1 - beta2**step

        def formula(grad: Tensor, x: Tensor, mean: Tensor, square: Tensor, *factors: Tensor) -> tuple[Tensor, ...]:
            mean = beta1 * mean + (1 - beta1) * grad
            square = beta2 * square + (1 - beta2) * grad.square()
            direction = (factors[0] * grad + factors[1] * mean) / ((square / factors[2]).sqrt() + self.eps)
            return self.decayed(stack, x, lr) - lr * direction, mean, square

        cast = (factor.to(x.dtype) if step.ndim else factor for factor in factors)
        new, mean, square = map_blockwise(formula, grad, x, state.mean, state.square, *cast)
        return new, NAdamState(mean, square, step, product)
