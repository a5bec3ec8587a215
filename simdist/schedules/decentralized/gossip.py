"""D-PSGD (Lian et al., arXiv 1705.09056): each replica averages only with its neighbors in a graph."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.parallelism.job import Job
from simdist.parallelism.replica import TRAINING_FEATURES, Replica, WorkerState
from simdist.parallelism.replica_statistics import average_buffers, measure_replica_drift
from simdist.program import MeshShape, Worker
from simdist.program.offers import uniform
from simdist.program.program import Program, Report
from simdist.schedules.schedule import Schedule, schedules
from simdist.settings import PositiveInt

Graph = Literal["ring", "complete", "star", "exponential"]


@schedules.register("gossip")
class Gossip(Schedule):
    """D-PSGD: replicas train independently and mix their parameters with their neighbors in a graph.

    Each replica computes ``x_i + sum_j W_ij (x_j - x_i)`` with Metropolis-Hastings weights ``W_ij = 1 / (1 + max(deg_i,
    deg_j))``, which preserve the mean over replicas. Each worker sends its shard, encoded with ``wire.params``, to the
    same shard of the neighboring replicas, and waits only for those neighbors. Evaluation uses the mean of the replicas
    unless ``evaluation.of`` is set.

    Attributes:
        graph: ``ring``, ``complete``, ``star`` (centered on replica 0) or ``exponential``. In round t of the one-peer
            exponential graph, replica i sends only to i + 2^(t mod log2 R) and gives the received parameters a weight
            of 1/2. The number of replicas R must then be a power of two.
        every: Steps between gossip rounds.
        order: ``adapt_combine`` mixes the parameters from after the optimizer step. ``combine_adapt``, as in the paper,
            mixes those from before the step, so that communication overlaps with compute.
    """

    name: str = "gossip"
    graph: Graph = "ring"
    every: PositiveInt = 1
    order: Literal["adapt_combine", "combine_adapt"] = "combine_adapt"

    uniform: ClassVar[bool] = False
    supports_stages: ClassVar[bool] = True
    differs: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"gradient_sync"}

    @property
    def cycle(self) -> int:
        return self.every

    def cycle_on(self, mesh: MeshShape) -> int:
        return self.every * (max(1, mesh.replicas.bit_length() - 1) if self.graph == "exponential" else 1)

    def kind(self, step: int) -> Hashable:
        # The exponential graph has other peers in each round of its cycle, whose length depends on the mesh.
        return step % self.every == 0 and (step if self.graph == "exponential" else -1)

    def averages(self, axis: str, job: Job) -> Job:
        return job.restrict_to_replica()

    def program(self, job: Job) -> GossipProgram:
        """Build the worker program.

        Raises:
            InputError: If there is only one replica, or the graph does not support the number of replicas.
        """
        replicas = job.mesh.replicas
        if replicas < 2 or (self.graph == "exponential" and replicas & (replicas - 1)):
            expected = "a power of two, at least 2" if self.graph == "exponential" else "2 or more"
            raise InputError(
                f"mesh.replicas: got {replicas} for schedule gossip on the graph {self.graph!r}; expected {expected}"
            )
        return GossipProgram(job, self)


class GossipProgram(Program):
    """The D-PSGD worker program: local training steps with parameter exchanges between neighbors."""

    def __init__(self, job: Job, settings: Gossip) -> None:
        self.job, self.settings = job, settings
        self.replica = Replica(settings.averages("shards", job))

    async def start(self, worker: Worker) -> WorkerState:
        return await self.replica.start(worker.within("shards"))

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        communicates, adapts_first = step % self.settings.every == 0, self.settings.order == "adapt_combine"
        averages = state.averages
        if communicates and not adapts_first:
            sent = await self.send_to_neighbors(worker, state, step)
        state, report = await self.replica.train(worker.within("shards"), state, step)
        if communicates:
            if adapts_first:
                sent = await self.send_to_neighbors(worker, state, step)
            state = await self.mix_with_neighbors(worker, state, sent, step)
            state = self.replica.update_average(worker, state, averages, step)
        if self.job.evaluates(step):
            report |= await self.evaluate(worker, state)
        return state, report

    @uniform
    async def evaluate(self, worker: Worker, state: WorkerState) -> Report:
        """Return the replicas' drift and the validation losses that ``evaluation.of`` selects."""
        drift = await measure_replica_drift(worker, state.params)
        return {
            "replica_drift": drift,
            **await self.replica.losses(worker, await self.parameters(worker, state), state),
        }

    def held(self, worker: Worker, state: WorkerState) -> dict[str, float]:
        return self.replica.held(worker, state)

    async def send_to_neighbors(self, worker: Worker, state: WorkerState, step: int) -> Tensor:
        """Send the parameter shards to the neighbors without blocking, and return them as the flat tensor sent."""
        x = await self._flatten(worker, state.params)
        sender = worker.labelled("gossip", "params", "params")
        for neighbor in mixing_weights(self.settings, self.job.mesh.replicas, self.replica_index(worker), step, "to"):
            await sender.send(self.peer_index(worker, neighbor), x, tag="gossip", wait=False)
        return x

    async def mix_with_neighbors(self, worker: Worker, state: WorkerState, sent: Tensor, step: int) -> WorkerState:
        """Receive each neighbor's shards and add ``weight * (received - sent)`` to the current parameters."""
        weights = mixing_weights(self.settings, self.job.mesh.replicas, self.replica_index(worker), step, "from")
        received = [(await worker.receive(self.peer_index(worker, j), tag="gossip")).tensor for j in weights]
        return state._replace(params=await self._mix(worker, state.params, sent, received, list(weights.values())))

    @uniform
    async def _flatten(self, worker: Worker, params: list[Tensor]) -> Tensor:
        return torch.cat([x.flatten() for x in self._drop_padding(params)])

    @uniform
    async def _mix(
        self, worker: Worker, params: list[Tensor], sent: Tensor, received: list[Tensor], weights: list[float]
    ) -> list[Tensor]:
        stacks, mixed = self._drop_padding(params), []
        parts = (x.split([stack.numel() for stack in stacks]) for x in (sent, *received))
        for padded, x, own, *others in zip(params, stacks, *parts, strict=True):
            for other, weight in zip(others, weights, strict=True):
                x = (other - own).mul_(weight).view(x.shape).add_(x)
            mixed.append(x if len(x) == len(padded) else torch.cat([x, torch.zeros_like(padded[len(x) :])]))
        return mixed

    def _drop_padding(self, params: list[Tensor]) -> list[Tensor]:
        """Return the stacks of parameter shards without the all-zero entries that pad them."""
        return [x[: len(a.stack.names)] for a, x in zip(self.replica.layout.assignments, params, strict=True)]

    def replica_index(self, worker: Worker) -> int:
        assert worker.index is not None, "gossip does not support stacked cohorts"
        return self.job.mesh.place("replicas", worker.index)

    def peer_index(self, worker: Worker, replica: int) -> int:
        """Return the index of the worker in ``replica`` that holds the same shard as ``worker``."""
        assert worker.index is not None
        return self.job.mesh.group("replicas", worker.index)[replica]

    @uniform
    async def parameters(self, worker: Worker, state: WorkerState) -> dict[str, Tensor]:
        """Return the mean of the replicas' full parameters and buffers."""
        replicas = worker.mesh.measuring().replicas
        local = self.replica.judged(worker, state)
        full = await self.replica.whole(worker, {name: await replicas.mean(x) for name, x in local.items()})
        return {**full, **await average_buffers(worker, state.buffers)}


def mixing_weights(
    settings: Gossip, replicas: int, me: int, step: int, way: Literal["from", "to"]
) -> Mapping[int, float]:
    """Return the mixing weight of each neighbor that replica ``me`` receives from or sends to (``way``) in ``step``."""
    if settings.graph == "exponential":
        hop = 2 ** ((step // settings.every - 1) % (replicas.bit_length() - 1))
        return {(me + (hop if way == "to" else -hop)) % replicas: 0.5}
    neighbors = graph_neighbors(settings.graph, replicas, me)
    return {j: 1 / (1 + max(len(neighbors), _degree(settings.graph, replicas, j))) for j in neighbors}


def graph_neighbors(graph: Graph, replicas: int, me: int) -> list[int]:
    """Return the sorted neighbors of replica ``me`` in an undirected graph.

    >>> graph_neighbors("ring", 4, 0), graph_neighbors("ring", 2, 0), graph_neighbors("star", 4, 2)
    ([1, 3], [1], [0])
    """
    if graph == "ring":
        return sorted({(me - 1) % replicas, (me + 1) % replicas})
    return [0] if graph == "star" and me != 0 else [other for other in range(replicas) if other != me]


def _degree(graph: Graph, replicas: int, me: int) -> int:
    if graph == "ring":
        return min(2, replicas - 1)
    return 1 if graph == "star" and me != 0 else replicas - 1
