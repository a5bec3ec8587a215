"""SAVIC (Chezhegov et al., arXiv 2406.00846): local steps with a common diagonal preconditioner."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from typing import Literal

from torch import Tensor

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.extras.catalog.schedules.local.gradient_filter import FilterProgram, FilterSchedule, get_adam_settings
from simdist._src.extras.catalog.schedules.local.moment_averaging import label_moments
from simdist._src.training.optimizers.base import Decay
from simdist._src.training.optimizers.moments import AdamSettings, exchange_entries
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker

#: The settings for parameters whose optimizer is not AdamW: no momentum, and otherwise the defaults of ``adamw``.
_WITHOUT_ADAM = AdamSettings((0.0, 0.95), 1e-8)


@schedules.register("savic")
class SAVIC(FilterSchedule):
    """SAVIC: replicas scale their gradients by one diagonal preconditioner, which changes only once per round.

    In the first step of a round, when all replicas have the same parameters, they average a statistic S of their
    gradients and set ``D^2 <- decay D^2 + (1 - decay) S``, with Adam's bias correction. Every step of the round uses
    the direction ``g / max(D, floor)``, and the round ends with an average of the parameters.

    In place of AdamW, also as an auxiliary optimizer, each replica steps along its own bias-corrected moving average of
    the directions, with AdamW's ``lr``, ``weight_decay`` and ``betas[0]``. Any other optimizer receives the direction
    as its gradient; ``sgd`` then needs a learning rate like Adam's.

    Paper: arXiv 2406.00846.

    Bytes: Two models all-reduced per round: the statistic and the parameters.

    Deviations: ``clip`` and refreshing D in a round's first step are our choices. There is no Hessian-based variant.

    Checked against: A plain loop (``tests/training/schedules/test_moment_methods.py``).

    Attributes:
        every: Steps per round.
        statistic: ``mean_square`` averages the squared gradients, sent as ``wire.statistics``. ``squared_mean`` squares
            the mean gradient, sent as ``wire.grads``; with ``every: 1`` and no ``clip`` that is RMSProp on the global
            batch.
        decay: Decay rate of D^2 per round. Null is AdamW's ``betas[1]``, or 0.95 with another optimizer.
        floor: Lower bound on D. Null is AdamW's ``eps``, or 1e-8 with another optimizer.
        clip: Limit on the magnitude of each element of the direction, or null for none. This is not in the paper.
            Without it, the gradient of a token that was absent when D was measured is divided by ``floor``.
    """

    name: str = "savic"
    every: PositiveInt = 16
    statistic: Literal["mean_square", "squared_mean"] = "mean_square"
    decay: Decay | None = None
    floor: PositiveFloat | None = None
    clip: PositiveFloat | None = 5.0

    def kind(self, step: int) -> Hashable:
        return (step - 1) % self.every == 0, step % self.every == 0

    def program(self, job: Job) -> SAVICProgram:
        return SAVICProgram(job, self)


class SAVICProgram(FilterProgram):
    """The SAVIC worker program: preconditioned local steps with a periodic average of the parameters."""

    settings: SAVIC

    def list_moments(self, a: Assignment) -> list[str]:
        return ["square", "momentum"] if (get_adam_settings(a) or _WITHOUT_ADAM).betas[0] else ["square"]

    async def filter(
        self, worker: Worker, a: Assignment, grad: Tensor, moments: Values, step: int
    ) -> tuple[Tensor, Values]:
        settings, moments = self.settings, dict(moments)
        (beta, decay), eps = get_adam_settings(a) or _WITHOUT_ADAM
        decay = decay if settings.decay is None else settings.decay
        finished, position = divmod(step - 1, self.every)
        if position == 0:
            moments["square"] = decay * moments["square"] + (1 - decay) * await self._measure(worker, a, grad)
        scale = (moments["square"] / (1 - decay ** (finished + 1))).sqrt()
        direction = grad / scale.clamp(min=settings.floor or eps)
        if settings.clip is not None:
            direction = direction.clamp(-settings.clip, settings.clip)
        if beta:
            moments["momentum"] = beta * moments["momentum"] + (1 - beta) * direction
            direction = moments["momentum"] / (1 - beta**step)
        return direction, moments

    async def _measure(self, worker: Worker, a: Assignment, grad: Tensor) -> Tensor:
        """Return the statistic of the replicas' gradients, which is the same on all of them."""
        sender = label_moments(worker, self.replica, a)
        if self.settings.statistic == "squared_mean":
            average = partial(sender.mesh.replicas.mean, part="gradient")
            return (await exchange_entries(a.stack, grad, sender, average)).square()
        average = partial(sender.mesh.replicas.mean, part="square", wire="statistics")
        # A lossy codec can return negative values.
        return (await exchange_entries(a.stack, grad.square(), sender, average)).clamp(min=0)
