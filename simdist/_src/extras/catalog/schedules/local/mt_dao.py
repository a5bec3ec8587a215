"""MT-DAO (Iacob et al., arXiv 2510.05361): local updates along a mixture of the gradient and slow momenta."""

from __future__ import annotations

import math
from typing import Any

from pydantic import field_validator
from torch import Tensor

from simdist._src.base.settings import Fraction, PositiveInt, Settings
from simdist._src.extras.catalog.schedules.local.gradient_filter import FilterProgram, FilterSchedule, get_adam_settings
from simdist._src.extras.catalog.schedules.local.moment_averaging import (
    MomentSchedule,
    Period,
    average_optimizer_moments,
    is_due,
    label_moments,
)
from simdist._src.training.optimizers.base import Decay
from simdist._src.training.optimizers.moments import average_stacked_moment
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker, together


class Momentum(Settings):
    """One of MT-DAO's momenta. The defaults are those of the author's implementation.

    Attributes:
        decay: Decay rate of the moving average (beta_j in the paper).
        weight: Its share of the update direction (omega_j). A momentum with weight 0 is neither kept nor sent.
        every: Steps between its averages over replicas (K_j), or ``never``. Null is the period of the parameters.
    """

    decay: Decay = 0.999
    weight: Fraction = 0.9
    every: Period | None = None


@schedules.register("mt_dao")
class MTDAO(FilterSchedule, MomentSchedule):
    """MT-DAO: local steps along the gradient and slow momenta, whose memory outlasts the time between averages.

    For gradient g: ``u_j <- beta_j u_j + (1 - beta_j) g``, and the direction is ``(1 - sum w_j) g + sum w_j u_j``. The
    momenta start at zero, so the first steps are only ``1 - sum w_j`` times as long as usual: raise ``lr`` to match.

    In place of AdamW, also as an auxiliary optimizer, this runs the paper's ADOPT with AdamW's ``lr``,
    ``weight_decay``, ``betas[1]`` and ``eps``; the momenta replace ``betas[0]``. The gradient of step t is first
    divided by ``max(sqrt(v), eps)``, with the second moment v of step t - 1, and clamped to ``(t - 1)^(1/4)`` in
    magnitude. Step 1 sets v to the squared gradient and has direction zero.

    Any other optimizer receives the direction as its gradient, so SGD and Muon without momentum of their own give the
    quasi-hyperbolic forms of these. A momentum that it does have is averaged with the parameters.

    Paper: arXiv 2510.05361.

    Bytes: One model all-reduced for the parameters and one for each moment; three per round by default.

    Deviations: The author's code defaults to a ``betas[1]`` of 0.9999.

    Checked against: Recorded outputs of the author's torchtitan fork
    (``tests/training/schedules/test_moment_methods.py``).

    Attributes:
        every: Steps between averages of the parameters (K_x in the paper).
        momenta: The momenta, each with a ``decay``, a ``weight`` and optionally its own ``every``.
        second_moment_every: Steps between averages of the second moment (K_v), or ``never``. Null is ``every``.
    """

    name: str = "mt_dao"
    every: PositiveInt = 32
    momenta: tuple[Momentum, ...] = (Momentum(),)
    second_moment_every: Period | None = None

    @field_validator("momenta")
    @classmethod
    def _check_weights(cls, momenta: tuple[Momentum, ...]) -> tuple[Momentum, ...]:
        weights = [momentum.weight for momentum in momenta]
        if math.fsum(weights) > 1 + 1e-12:
            raise ValueError(
                f"got the weights {weights}; expected a sum of at most 1, since the gradient gets the rest"
            )
        return momenta

    @property
    def periods(self) -> tuple[Period, ...]:
        """The periods of the momenta, followed by that of the second moment."""
        given = (*(momentum.every for momentum in self.momenta), self.second_moment_every)
        return tuple(period or self.every for period in given)

    def review(self, job: Job) -> list[str]:
        adams = map(get_adam_settings, self.averages("shards", job).layout().assignments)
        decays = [momentum.decay for momentum in self.momenta]
        replaced = {adam.betas[0] for adam in adams if adam} - {0, *decays}
        return super().review(job) + [
            f"schedule: {self.name} runs ADOPT in place of AdamW, with the decay rates {decays} of schedule.momenta "
            f"instead of betas[0] = {beta}"
            for beta in sorted(replaced)
        ]

    def program(self, job: Job) -> MTDAOProgram:
        return MTDAOProgram(job, self)


class MTDAOProgram(FilterProgram):
    """The MT-DAO worker program: quasi-hyperbolic local steps, each followed by the averages that are due."""

    def __init__(self, job: Job, settings: MTDAO) -> None:
        super().__init__(job, settings)
        momenta = {f"momentum_{j}": momentum for j, momentum in enumerate(settings.momenta)}
        self.periods = dict(zip((*momenta, "square"), settings.periods, strict=True))
        self.momenta = {key: momentum for key, momentum in momenta.items() if momentum.weight}

    def list_moments(self, a: Assignment) -> list[str]:
        return [*self.momenta, "square"] if get_adam_settings(a) else [*self.momenta]

    async def filter(
        self, worker: Worker, a: Assignment, grad: Tensor, moments: Values, step: int
    ) -> tuple[Tensor, Values]:
        moments = dict(moments)
        if adam := get_adam_settings(a):
            previous, decay, limit = moments["square"], adam.betas[1] if step > 1 else 0.0, (step - 1) ** 0.25
            moments["square"] = decay * previous + (1 - decay) * grad.square()
            grad = (grad / previous.sqrt().clamp(min=adam.eps)).clamp(-limit, limit)
        direction = (1 - sum(momentum.weight for momentum in self.momenta.values())) * grad
        for key, momentum in self.momenta.items():
            moments[key] = momentum.decay * moments[key] + (1 - momentum.decay) * grad
            direction = direction + momentum.weight * moments[key]
        return direction, moments

    async def synchronize(self, worker: Worker, state: Any, step: int) -> Any:
        state = await super().synchronize(worker, state, step)
        moments = [dict(kept) for kept in state.moments]

        async def average(a: Assignment, kept: Values, key: str) -> None:
            sender = label_moments(worker, self.replica, a)
            kept[key] = await average_stacked_moment(a.stack, kept[key], key, 2 if key == "square" else 1, sender)

        stacks = zip(self.replica.layout.assignments, moments, strict=True)
        periods = {1: self.every, 2: self.periods["square"]}
        trained, *_ = await together(
            average_optimizer_moments(
                worker, self.replica, state.trained, lambda order: is_due(periods[order], step), bounded=True
            ),
            *(average(a, kept, key) for a, kept in stacks for key in kept if is_due(self.periods[key], step)),
        )
        return state._replace(trained=trained, moments=moments)
