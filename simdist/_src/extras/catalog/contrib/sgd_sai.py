"""SGD-SaI: learning rate scaling at initialization."""

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.optimizers import Decay, Rule, Stack
from simdist.program import StepPattern, Worker
from simdist.program.state_layout import StateLayout
from simdist.settings import PositiveFloat

#: A variance below this share of the mean square is rounding error.
_MIN_VARIANCE = 1e-5


class _State(NamedTuple):
    momentum: Tensor
    scale: Tensor
    step: Tensor


class SGDSaI(Rule):
    """SGD-SaI: momentum SGD that scales each tensor's rate once, by its first gradient (arXiv 2412.11768).

    The first gradient sets ``s = ||g|| / (std(g) + eps)`` and ``m = g``. Later, ``m <- momentum m + (1 - momentum)
    g``. The step is ``x <- (1 - lr wd) x - lr s m``.

    Bytes: The gradient. In the first step, the shards all-reduce two numbers per parameter tensor.

    Deviations: The formula is that of AnonymousAlethiometer/SGD_SaI; the paper's text is unconfirmed, and
    ``pytorch_optimizer:SGDSaI`` is another update. A tensor of n elements whose first gradient is constant gets ``s =
    sqrt(n)``, about what a gradient with mean zero gives. In the authors' code, a single element gets ``|g| / eps``,
    and a zero gradient, as of LoRA's A, freezes its tensor. Their weight decay defaults to 0.01, and ours to 0.

    Checked against: Five recorded steps of the authors' code, and a closed form
    (``tests/extras/catalog/contrib/test_optimizers.py``).

    Attributes:
        momentum: decay rate of the gradients' moving average.
        eps: term added to the standard deviation.
    """

    name: str = "sgd_sai"
    momentum: Decay = 0.9
    eps: PositiveFloat = 1e-8

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> _State:
        dims = len(stack.shape)
        scale = x.new_full((*(1,) * (x.ndim - dims - 1), stack.count, *(1,) * dims), math.prod(stack.shape) ** 0.5)
        return _State(torch.zeros_like(x), scale, torch.zeros((), dtype=torch.int64))

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(startup=1)

    def describe_state(self) -> dict[str, StateLayout]:
        return {"scale": "shared"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, _State]:
        if int(state.step):
            momentum, scale = self.momentum * state.momentum + (1 - self.momentum) * grad, state.scale
        else:
            wide, size = grad.to(torch.promote_types(x.dtype, torch.float32)), math.prod(stack.shape)
            dims = tuple(range(-len(stack.shape), 0))
            sums = torch.stack([wide.sum(dims, keepdim=True), wide.square().sum(dims, keepdim=True)], -1)
            total, squares = (await worker.mesh.shards.sum(sums, part="sums", wire="statistics")).unbind(-1)
            spread = squares - total.square() / size
            ratio = squares.sqrt() / ((spread / max(size - 1, 1)).sqrt() + self.eps)
            momentum, scale = grad, torch.where(spread > _MIN_VARIANCE * squares, ratio.to(x.dtype), state.scale)
        return self.decayed(stack, x, lr) - lr * scale * momentum, _State(momentum, scale, state.step + 1)
