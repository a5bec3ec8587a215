"""FedAvg (McMahan et al., arXiv 1602.05629) with any server optimizer (Reddi et al., arXiv 2003.00295)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import torch

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.aggregation.nearest_neighbor_mixing import RobustRule
from simdist._src.extras.catalog.aggregation.stacked_vectors import aggregate_on_worker, check_vector_rule
from simdist._src.extras.catalog.schedules.federated.base import (
    ClientResult,
    FederatedProgram,
    FederatedSchedule,
    ServerState,
)
from simdist._src.training.aggregation.robust import RobustAggregator, describe_excess_attackers
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica_statistics import compute_median
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker


@schedules.register("fedavg")
class FedAvg(FederatedSchedule):
    """FedAvg: a server averages the models that a sample of its clients train locally (arXiv 1602.05629).

    Replica 0 is the server, and ``mesh.replicas - 1`` clients train in each round. Each downloads the model with
    ``wire.params``, runs a fresh copy of the scenario's optimizer and uploads its change with ``wire.outer``.

    Bytes: One model down and one up per sampled client and round.

    Deviations: All clients take the same number of steps instead of whole epochs, and draw batches with replacement.

    Checked against: A NumPy loop, and recorded outputs of Flower's FedAvg, FedAvgM, FedAdagrad, FedMedian and Krum
    (``tests/extras/catalog/schedules/federated/test_methods.py``).

    Attributes:
        aggregator: A robust aggregator, such as ``median`` or ``krum``, that combines the clients' changes in place of
            their mean. It gives all clients the same weight. Model buffers then take their elementwise median.
    """

    name: str = "fedavg"
    aggregator: RobustRule | None = None

    def review(self, job: Job) -> list[str]:
        notes, rule, slots = super().review(job), self.aggregator, job.mesh.replicas - 1
        if job.attack is None or not isinstance(rule, RobustAggregator):
            return notes
        attackers = -(-job.attack.workers // job.mesh.shards)
        return notes + describe_excess_attackers(rule.name, attackers, rule.count_tolerated(slots), slots)

    def program(self, job: Job) -> FederatedProgram:
        return FedAvgProgram(job, self) if self.aggregator is None else RobustFedAvgProgram(job, self)


class FedAvgProgram(FederatedProgram):
    """The program of the FedAvg server and its clients."""


class RobustFedAvgProgram(FederatedProgram):
    """FedAvg with a robust aggregator. The server's ``control`` is the last aggregate, which some rules start from.

    Raises:
        InputError: If the aggregator's settings do not suit the number of clients per round.
    """

    has_control: ClassVar[bool] = True

    def __init__(self, job: Job, settings: FedAvg) -> None:
        super().__init__(job, settings)
        assert settings.aggregator is not None
        self.aggregator = settings.aggregator
        try:
            check_vector_rule(self.aggregator, self.pool.slots)
        except InputError as error:
            raise InputError(f"schedule.aggregator.{error}") from None

    async def aggregate(
        self, worker: Worker, state: ServerState, clients: list[int], results: Sequence[ClientResult]
    ) -> ServerState:
        pieces = self.layout.moving
        every = (state.control, *(result.change for result in results))
        vectors = torch.stack([torch.cat([values[piece.name].flatten() for piece in pieces]) for values in every])
        flat = await aggregate_on_worker(worker.labelled("optimizer"), self.aggregator, vectors[1:], vectors[0])
        change = self.layout.cut(pieces, flat, worker)
        return state._replace(outer=await self.outer.apply(worker, state.outer, change), control=change)

    def aggregate_buffers(self, clients: list[int], buffers: Sequence[Values]) -> Values:
        return buffers[0] | {
            name: compute_median(torch.stack([each[name].flatten() for each in buffers])).view(x.shape)
            for name, x in buffers[0].items()
            if x.is_floating_point()
        }
