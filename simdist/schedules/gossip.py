"""D-PSGD (Lian et al., arXiv 1705.09056; card 5.1): replicas average with their neighbours on a graph, not with all."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.parallelism import Values
from simdist.parallelism.job import Job
from simdist.parallelism.replica import TRAINS, Replica, WorkerState
from simdist.program import MeshShape, Worker
from simdist.program.program import Program, Report
from simdist.schedules.schedule import Schedule, schedules
from simdist.settings import PositiveInt

Graph = Literal["ring", "complete", "star", "exponential"]


@schedules.register("gossip")
class Gossip(Schedule):
    """D-PSGD: replicas train by themselves and mix their parameters with those of their neighbours on a graph.

    Each pulls its parameters towards its neighbours': ``x_i + sum_j W_ij (x_j - x_i)``, with Metropolis-Hastings
    weights ``W_ij = 1 / (1 + max(deg_i, deg_j))``, so that the mean over replicas stays. They travel as ``wire.params``
    says, each worker's rows to the same shard of the other replica, and nobody waits for more than its neighbours.
    Judged is the mean of the replicas, unless ``evaluation.of`` says otherwise.

    Attributes:
        graph: ``ring``, ``complete``, ``star`` (around replica 0), or ``exponential``: in round t each replica i sends
            to i + 2^(t mod log2 R) alone, and weighs what it gets by a half (one peer; R is a power of two).
        every: steps between rounds.
        order: ``adapt_combine`` mixes parameters after the step; ``combine_adapt``, the paper's, those from before it,
            so that they travel while the step is computed.
    """

    name: str = "gossip"
    graph: Graph = "ring"
    every: PositiveInt = 1
    order: Literal["adapt_combine", "combine_adapt"] = "combine_adapt"

    uniform: ClassVar[bool] = False
    differs: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINS - {"buffers", "ema", "gradient_sync"}

    @property
    def cycle(self) -> int:
        return self.every

    def cycle_on(self, mesh: MeshShape) -> int:
        return self.every * (max(1, mesh.replicas.bit_length() - 1) if self.graph == "exponential" else 1)

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job, mesh=MeshShape(1, job.mesh.shards))

    def program(self, job: Job) -> GossipProgram:
        """Return what every worker runs.

        Raises:
            InputError: for one replica, or a number of them that the graph does not know.
        """
        replicas = job.mesh.replicas
        if replicas < 2 or (self.graph == "exponential" and replicas & (replicas - 1)):
            wanted = "a power of two, from 2 on" if self.graph == "exponential" else "2 or more"
            raise InputError(
                f"mesh.replicas: got {replicas} for schedule gossip on the graph {self.graph!r}; expected {wanted}"
            )
        return GossipProgram(job, self)


class GossipProgram(Program):
    """Steps of a replica on its shards, and what it tells its neighbours."""

    def __init__(self, job: Job, settings: Gossip) -> None:
        self.job, self.settings = job, settings
        self.replica = Replica(settings.averages("shards", job))

    async def start(self, worker: Worker) -> WorkerState:
        return await self.replica.start(worker.within("shards"))

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        talks, adapts_first = step % self.settings.every == 0, self.settings.order == "adapt_combine"
        before = self.moving(state)
        if talks and not adapts_first:
            await self.tell(worker, before, step)
        state, report = await self.replica.train(worker.within("shards"), state, step)
        if talks:
            told = self.moving(state) if adapts_first else before
            if adapts_first:
                await self.tell(worker, told, step)
            state = await self.mixed(worker, state, told, step)
        if self.job.evaluates(step):
            report |= await self.replica.losses(worker, await self.parameters(worker, state), state)
        return state, report

    def held(self, worker: Worker, state: WorkerState) -> dict[str, float]:
        return self.replica.held(worker, state)

    def moving(self, state: WorkerState) -> Values:
        """Return this worker's rows of the parameters that are trained."""
        return self.replica.layout.unstack(state.params)

    async def tell(self, worker: Worker, rows: Values, step: int) -> None:
        """Send rows to the neighbours, which will ask for them when they have time."""
        x = torch.cat([part.flatten() for part in rows.values()])
        sending = worker.labelled("gossip", "params", "params")
        for neighbour in weights_of(self.settings, self.job.mesh.replicas, self.replica_of(worker), step, "to"):
            await sending.send(self.member(worker, neighbour), x, tag="gossip", wait=False)

    async def mixed(self, worker: Worker, state: WorkerState, told: Values, step: int) -> WorkerState:
        """Return the state with parameters drawn towards what the neighbours have told, from what they were told."""
        rows = self.moving(state)
        sizes = [x.numel() for x in told.values()]
        found = weights_of(self.settings, self.job.mesh.replicas, self.replica_of(worker), step, "from")
        for neighbour, weight in found.items():
            message = await worker.receive(self.member(worker, neighbour), tag="gossip")
            for (name, mine), theirs in zip(told.items(), message.tensor.split(sizes), strict=True):
                rows[name] = rows[name] + weight * (theirs.view(mine.shape) - mine)
        return state._replace(params=self.replica.layout.stack(rows))

    def replica_of(self, worker: Worker) -> int:
        assert worker.index is not None, "replicas that differ are not stacked"
        return self.job.mesh.place("replicas", worker.index)

    def member(self, worker: Worker, replica: int) -> int:
        """Return the worker of another replica that holds the same rows."""
        assert worker.index is not None
        return self.job.mesh.group("replicas", worker.index)[replica]

    async def parameters(self, worker: Worker, state: WorkerState) -> dict[str, Tensor]:
        """Return the mean of the replicas."""
        replicas = worker.mesh.measuring().replicas
        local = self.replica.judged(worker, state)
        return await self.replica.whole(worker, {name: await replicas.mean(x) for name, x in local.items()})


def weights_of(settings: Gossip, replicas: int, me: int, step: int, way: Literal["from", "to"]) -> Mapping[int, float]:
    """Return the neighbours that a replica hears from, or tells, in a round, with the weights of what they tell."""
    if settings.graph == "exponential":
        hop = 2 ** ((step // settings.every - 1) % (replicas.bit_length() - 1))
        return {(me + (hop if way == "to" else -hop)) % replicas: 0.5}
    mine = neighbours_of(settings.graph, replicas, me)
    return {j: 1 / (1 + max(len(mine), len(neighbours_of(settings.graph, replicas, j)))) for j in mine}


def neighbours_of(graph: Graph, replicas: int, me: int) -> list[int]:
    """Return whom a replica is joined to, both ways, in order.

    >>> neighbours_of("ring", 4, 0), neighbours_of("ring", 2, 0), neighbours_of("star", 4, 2)
    ([1, 3], [1], [0])
    """
    if graph == "ring":
        return sorted({(me - 1) % replicas, (me + 1) % replicas})
    return [other for other in range(replicas) if other != me and (graph == "complete" or 0 in (me, other))]
