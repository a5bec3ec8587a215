"""Clipping as an online estimate of the median gradient."""

from typing import Any, Literal, NamedTuple

import torch
from pydantic import model_validator
from torch import Tensor

from simdist.optimizers import Rule, Stack
from simdist.program import Worker
from simdist.program.state_layout import StateLayout
from simdist.settings import PositiveFloat


class _State(NamedTuple):
    momentum: Tensor
    step: Tensor


class MedianClip(Rule):
    """SGD whose momentum tracks the median of the gradients by clipped corrections (arXiv 2402.12828).

    m starts as the first gradient. It then becomes the minimizer of ``tau D(m - g) + ||m - m_old||^2 / 2``, and ``x <-
    (1 - lr wd) x - lr m``. Norms are per parameter tensor.

    Bytes: The gradient. Except with ``l1``, the shards all-reduce one number per parameter tensor.

    Deviations: The defaults, the first m and the norms per tensor follow public code of unknown authorship, and are
    not confirmed to be the paper's.

    Checked against: One step of each distance in closed form, and SGD for a large tau
    (``tests/extras/catalog/contrib/test_optimizers.py``).

    Attributes:
        distance: the function D: ``l2`` tracks the geometric median, ``l1`` the coordinate-wise one, and ``huber``
            lies between the former and the mean.
        tau: the proximal step size, which limits a correction of m.
        mu: the norm at which ``huber`` turns from quadratic to linear.
    """

    name: str = "median_clip"
    distance: Literal["l2", "l1", "huber"] = "l2"
    tau: PositiveFloat = 0.111
    mu: PositiveFloat = 0.5

    @model_validator(mode="after")
    def _reject_unused_mu(self) -> MedianClip:
        if self.distance != "huber" and self.mu != MedianClip.model_fields["mu"].default:
            raise ValueError(f"got mu {self.mu:g}, which distance {self.distance!r} ignores; expected distance=huber")
        return self

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> _State:
        return _State(torch.zeros_like(x), stack.counter(x))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"step": "shared"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, _State]:
        change = grad - state.momentum
        if self.distance == "l1":
            change = change.clamp(-self.tau, self.tau)
        else:
            squares = change.square().sum(tuple(range(-len(stack.shape), 0)), keepdim=True)
            norm = (await worker.mesh.shards.sum(squares, part="norm", wire="statistics")).sqrt()
            limit, margin = (self.tau * self.mu, self.mu) if self.distance == "huber" else (self.tau, 0.0)
            change = change * (limit / norm.clamp(min=limit + margin))
        momentum = torch.where(state.step.to(x.device) > 0, state.momentum + change, grad)
        return self.decayed(stack, x, lr) - lr * momentum, _State(momentum, state.step + 1)
