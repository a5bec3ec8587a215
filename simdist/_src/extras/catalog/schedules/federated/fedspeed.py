"""FedSpeed (Sun et al., arXiv 2302.10429): a corrected proximal term and sharpness-aware local steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from simdist._src.base.settings import Fraction, NonNegativeFloat, PositiveFloat
from simdist._src.extras.catalog.schedules.federated.base import (
    ClientResult,
    ClientState,
    FederatedProgram,
    FederatedSchedule,
    ServerState,
)
from simdist._src.extras.catalog.schedules.federated.sampling import Weighting
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import SharpnessAware, charge_elementwise
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report


@schedules.register("fedspeed")
class FedSpeed(FederatedSchedule):
    """FedSpeed: a proximal term whose bias each client corrects, and SAM's gradient in local steps (arXiv 2302.10429).

    The local gradient is ``g_sam + mu (w - w_server + h_i)``, and after a round ``h_i += w - w_server``. As in the
    authors' code, the server adds the mean of ``h_i`` over all clients to the mean model. Each step computes two
    gradients.

    Bytes: As ``fedavg``, because the server tracks that mean from the uploads.

    Deviations: The paper takes that mean over the round's clients only.

    Checked against: A NumPy loop, and a known optimum with ``radius: 0``
    (``tests/extras/catalog/schedules/federated/test_methods.py``).

    Attributes:
        mu: Strength of the proximal term (1 / lambda in the paper).
        radius: Length of SAM's ascent step. 0 skips the second gradient, which gives FedDyn.
        alpha: Weight of the second gradient in ``g_sam``.
        weighting: Weight clients ``uniform``-ly, as in the paper, or by their number of ``samples``.
    """

    name: str = "fedspeed"
    mu: PositiveFloat = 0.1
    radius: NonNegativeFloat = 0.1
    alpha: Fraction = 1.0
    weighting: Weighting = "uniform"

    samples_once: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = {"sam": "evaluates its own second gradient"}

    def program(self, job: Job) -> FedSpeedProgram:
        return FedSpeedProgram(job, self)


class FedSpeedProgram(FederatedProgram):
    """A client's ``memory`` is h_i, and the server's ``control`` is their mean over all clients."""

    has_memory: ClassVar[bool] = True
    has_control: ClassVar[bool] = True

    def __init__(self, job: Job, settings: FedSpeed) -> None:
        super().__init__(job, settings)
        self.mu, self.sharpness_aware = settings.mu, SharpnessAware(settings.radius, settings.alpha)

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        params = self.layout.unstack(state.trained.params)

        async def correct(grads: Values) -> Values:
            await charge_elementwise(worker, self.layout, params, "proximal term", 4)
            return {n: grads[n] + self.mu * (x - state.anchor[n] + state.memory[n]) for n, x in params.items()}

        trained, report = await self.replica.train(
            worker, state.trained, step, correct, state.client, gradient=self.sharpness_aware
        )
        return state._replace(trained=trained), report

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        return ClientResult(change, {}, {name: x - change[name] for name, x in state.memory.items()})

    async def aggregate(
        self, worker: Worker, state: ServerState, clients: list[int], results: Sequence[ClientResult]
    ) -> ServerState:
        changes, shares = [x.change for x in results], [-self.pool.weights[client] for client in clients]
        control = await self.sum_weighted(worker, [state.control, *changes], [1.0, *shares])
        gradient = await self.sum_weighted(worker, [control, *changes], [-1.0, *self.pool.normalize_weights(clients)])
        return state._replace(outer=await self.outer.apply(worker, state.outer, gradient), control=control)
