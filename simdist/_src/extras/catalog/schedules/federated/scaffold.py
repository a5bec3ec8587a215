"""SCAFFOLD (Karimireddy et al., arXiv 1910.06378): control variates remove the drift of local steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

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
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import DynamicState


@schedules.register("scaffold")
class Scaffold(FederatedSchedule):
    """SCAFFOLD: clients correct their gradients by the difference of two control variates (arXiv 1910.06378).

    The local gradient is ``g - c_i + c``. After a round, the client's ``c_i`` becomes the mean of its uncorrected
    gradients. For plain SGD at a constant learning rate this is the paper's option II, and it also suits other
    optimizers. The server's ``c`` is the weighted mean of ``c_i`` over all clients.

    Bytes: As ``fedavg``, but both directions carry a second tensor of the model's size, with ``wire.statistics``.

    Checked against: A NumPy loop and a known optimum (``tests/extras/catalog/schedules/federated/test_methods.py``).

    Attributes:
        weighting: Weight clients ``uniform``-ly, as in the paper, or by their number of ``samples``.
    """

    name: str = "scaffold"
    weighting: Weighting = "uniform"

    def program(self, job: Job) -> ScaffoldProgram:
        return ScaffoldProgram(job, self)


class ScaffoldProgram(FederatedProgram):
    """A client's ``memory`` is c_i and its ``scratch`` the sum of its gradients; the server's ``control`` is c."""

    has_memory: ClassVar[bool] = True
    has_control: ClassVar[bool] = True
    exchanges_control: ClassVar[bool] = True

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        total = DynamicState()

        async def correct(grads: Values) -> Values:
            await charge_elementwise(worker, self.layout, state.memory, "control variates", 4)
            total.update({name: grads[name] + state.scratch.get(name, 0.0) for name in state.memory})
            return {name: grads[name] - memory + state.control[name] for name, memory in state.memory.items()}

        trained, report = await self.replica.train(worker, state.trained, step, correct, state.client)
        return state._replace(trained=trained, scratch=total), report

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        memory = {name: total / self.every for name, total in state.scratch.items()}
        return ClientResult(change, {name: x - state.memory[name] for name, x in memory.items()}, memory)

    async def aggregate(
        self, worker: Worker, state: ServerState, clients: list[int], results: Sequence[ClientResult]
    ) -> ServerState:
        shares = [self.pool.weights[client] for client in clients]
        control = await self.sum_weighted(worker, [state.control, *(x.control for x in results)], [1.0, *shares])
        return await super().aggregate(worker, state._replace(control=control), clients, results)
