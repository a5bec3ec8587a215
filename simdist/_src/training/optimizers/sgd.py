"""Stochastic gradient descent with momentum (Polyak 1964; Nesterov form of Sutskever et al. 2013)."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.worker.program import Worker


class SGDState(NamedTuple):
    """SGD state: the momentum buffer, with the parameter's shape."""

    momentum: Tensor


@optimizers.register("sgd")
class SGD(Rule):
    """Stochastic gradient descent with optional momentum or Nesterov momentum, like torch.optim.SGD.

    For parameter x, gradient g and buffer b: ``b <- momentum b + g``; ``x <- (1 - lr wd) x - lr b``. With ``nesterov``,
    the step uses ``g + momentum b`` instead of ``b``.

    Paper: None.

    Bytes: None.

    Deviations: Unlike in ``torch.optim.SGD``, weight decay is decoupled.

    Checked against: ``torch.optim.SGD`` (``tests/training/optimizers/test_elementwise.py``).

    Attributes:
        momentum: momentum factor; 0 disables momentum.
        nesterov: use Nesterov momentum.
    """

    name: str = "sgd"
    momentum: Decay = 0.0
    nesterov: bool = False

    elementwise: ClassVar[bool] = True

    @model_validator(mode="after")
    def _nesterov_needs_momentum(self) -> SGD:
        if self.nesterov and self.momentum == 0:
            raise ValueError(
                "got nesterov with momentum 0, where it has no effect; set a momentum such as momentum=0.9"
            )
        return self

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> SGDState:
        return SGDState(torch.zeros_like(x))

    def describe_moments(self) -> dict[str, MomentOrder]:
        return {"momentum": 1} if self.momentum else {}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, SGDState]:
        momentum = self.momentum * state.momentum + grad
        direction = grad + self.momentum * momentum if self.nesterov else momentum
        return self.decayed(stack, x, lr) - lr * direction, SGDState(momentum)
