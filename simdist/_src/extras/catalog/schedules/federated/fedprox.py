"""FedProx (Li et al., arXiv 1812.06127): a proximal term keeps each client near the server's model."""

from __future__ import annotations

from simdist._src.base.settings import NonNegativeFloat
from simdist._src.extras.catalog.schedules.federated.base import ClientState, FederatedProgram, FederatedSchedule
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report


@schedules.register("fedprox")
class FedProx(FederatedSchedule):
    """FedProx: FedAvg whose clients add ``mu / 2 * ||w - w_server||^2`` to their loss (arXiv 1812.06127).

    The term's gradient is added after clipping, and ``train_loss`` does not include it.

    Bytes: As ``fedavg``.

    Deviations: The default ``mu`` is a common value; the paper tunes it.

    Checked against: A NumPy loop (``tests/extras/catalog/schedules/federated/test_methods.py``).

    Attributes:
        mu: Strength of the proximal term. 0 gives FedAvg.
    """

    name: str = "fedprox"
    mu: NonNegativeFloat = 0.1

    def program(self, job: Job) -> FedProxProgram:
        return FedProxProgram(job, self)


class FedProxProgram(FederatedProgram):
    """FedAvg with the local gradient ``g + mu (w - w_server)``."""

    def __init__(self, job: Job, settings: FedProx) -> None:
        super().__init__(job, settings)
        self.mu = settings.mu

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        params = self.layout.unstack(state.trained.params)

        async def add_proximal_term(grads: Values) -> Values:
            await charge_elementwise(worker, self.layout, params, "proximal term", 3)
            return {name: grads[name] + self.mu * (x - state.anchor[name]) for name, x in params.items()}

        trained, report = await self.replica.train(worker, state.trained, step, add_proximal_term, state.client)
        return state._replace(trained=trained), report
