"""Delta-SGD (Kim et al., arXiv 2306.11201): each client adapts its step size to the local smoothness."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from simdist._src.base.settings import NonNegativeFloat, PositiveFloat
from simdist._src.extras.catalog.schedules.federated.base import ClientState, FederatedProgram, FederatedSchedule
from simdist._src.training.parallelism import Layout, Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import (
    GradientFn,
    GradientRule,
    charge_elementwise,
    compute_norm,
    scale_values,
)
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import DynamicState


@schedules.register("delta_sgd")
class DeltaSGD(FederatedSchedule):
    """Delta-SGD: FedAvg whose clients set their step size from the smoothness that they observe (arXiv 2306.11201).

    Each round starts at the scenario's learning rate, with theta = 1. Later steps evaluate their batch at the current
    and the previous parameters, and use ``eta' = min(gamma ||w - w_prev|| / (2 ||g - g_prev||), sqrt(1 + delta theta)
    eta)`` and ``theta = eta' / eta``. The optimizer must be ``sgd``; the paper starts it at a learning rate of 0.2.
    The column ``lr`` is the clients' mean step size.

    Bytes: As ``fedavg``.

    Checked against: A NumPy loop (``tests/extras/catalog/schedules/federated/test_methods.py``).

    Attributes:
        gamma: Scale of the smoothness bound.
        delta: How fast the step size may grow. The default is that of the authors' code.
    """

    name: str = "delta_sgd"
    gamma: PositiveFloat = 2.0
    delta: NonNegativeFloat = 0.02

    samples_once: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = {
        "sam": "evaluates its own second gradient",
        "not_sgd": "needs steps that are proportional to the gradient",
    }

    def kind(self, step: int) -> tuple[bool, bool, bool]:
        position = (step - 1) % self.every
        return position == 0, position == 1, position == self.every - 1

    def program(self, job: Job) -> DeltaSGDProgram:
        return DeltaSGDProgram(job, self)


class AdaptiveStepSize(GradientRule):
    """The choice of one step's size from the previous step's ``params``, ``eta`` and ``theta`` in ``previous``.

    Attributes:
        eta: The step size; the initial one until :meth:`apply` has run.
    """

    def __init__(self, settings: DeltaSGD, previous: DynamicState, initial: Tensor) -> None:
        self._settings, self._previous = settings, previous
        self.eta, self.theta = initial, torch.ones_like(initial)

    async def apply(
        self, worker: Worker, layout: Layout, params: Values, grads: Values, evaluate: GradientFn
    ) -> Values:
        if not self._previous:
            return grads
        before, eta, theta = (self._previous[key] for key in ("params", "eta", "theta"))
        earlier = await evaluate(before)
        await charge_elementwise(worker, layout, params, "smoothness", 4)
        moved = await compute_norm(worker, layout, {name: x - before[name] for name, x in params.items()})
        changed = await compute_norm(worker, layout, {name: grads[name] - earlier[name] for name in params})
        growth = (1 + self._settings.delta * theta).sqrt() * eta
        # Equal gradients set no bound.
        self.eta = torch.where(changed > 0, torch.minimum(self._settings.gamma * moved / (2 * changed), growth), growth)
        self.theta = self.eta / eta
        return grads


class DeltaSGDProgram(FederatedProgram):
    """FedAvg whose local gradient is rescaled so that SGD takes the adaptive step size."""

    def __init__(self, job: Job, settings: DeltaSGD) -> None:
        super().__init__(job, settings)
        self.settings = settings

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        params, lr = self.layout.unstack(state.trained.params), self.replica.job.lr(self.job.rule, step)
        rule = AdaptiveStepSize(self.settings, state.scratch, state.trained.params[0].new_tensor(lr))

        async def rescale(grads: Values) -> Values:
            return scale_values(self.layout, grads, rule.eta / lr) if lr else grads

        trained, report = await self.replica.train(worker, state.trained, step, rescale, state.client, gradient=rule)
        # A learning rate of zero, as at the start of a warmup, gives nothing to adapt.
        scratch = DynamicState(params=params, eta=rule.eta, theta=rule.theta) if lr else DynamicState()
        return state._replace(trained=trained, scratch=scratch), report | {"lr": rule.eta}
