"""D-PSGD (Lian et al., arXiv 1705.09056), in which each replica averages only with its neighbors in a graph.

The base classes here serve all schedules that mix parameters over a graph.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.decentralized.graphs import GraphSequence, GraphSettings
from simdist._src.training.schedules.local.base import PeerSchedule, find_peers
from simdist._src.training.schedules.schedule import Conflicts, Periodic, schedules
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.step_pattern import StepPattern


class MixingSchedule(Periodic, GraphSettings, PeerSchedule):
    """Base class for schedules whose replicas train independently and mix their parameters over a graph.

    Attributes:
        every: Steps between gossip rounds.
    """

    every: PositiveInt = 1

    supports_stages: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"one_replica": "mixes the models of several replicas"}

    def cycle_on(self, mesh: MeshShape) -> int:
        return self.every * self.count_graphs(mesh.replicas)

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return super().find_step_pattern(mesh, steps)._replace(random=self.redrawn)

    def kind(self, step: int) -> Hashable:
        # The cycle of a time-varying graph can depend on the mesh, so each of its rounds is distinct.
        varies = self.redrawn or self.graph in ("exponential", "custom")
        return step % self.every == 0 and (step if varies else -1)

    def build_graphs(self, replicas: int, seed: int) -> GraphSequence:
        """Return the graphs of a run; raise InputError if they do not exist for this number of replicas."""
        return GraphSequence(self, replicas, seed)

    def review(self, job: Job) -> list[str]:
        return self.build_graphs(job.mesh.replicas, job.seed).review()

    def review_plan(self, job: Job) -> list[str]:
        note = (
            f"schedule.graph: {self.graph} is redrawn in every round, and the estimate covers only the graphs of its "
            f"{job.steps} steps; raise steps to average over more"
        )
        return [note] if self.redrawn else []

    def summarize(self, mesh: MeshShape, seed: int) -> dict[str, float | None]:
        return {"spectral_gap": self.build_graphs(mesh.replicas, seed).compute_spectral_gap()}


class MixingProgram(ReplicaProgram):
    """Base class for the programs of a :class:`MixingSchedule`."""

    differs: ClassVar[bool] = True
    averages_frozen: ClassVar[bool] = True
    ends_with_drift: ClassVar[bool] = True

    def __init__(self, job: Job, settings: MixingSchedule) -> None:
        super().__init__(job, settings.averages("shards", job))
        self.settings, self.every = settings, settings.every
        self.graphs = settings.build_graphs(job.mesh.replicas, job.seed)

    def mixes(self, step: int) -> bool:
        """Return whether the replicas exchange parameters in ``step``. A frozen pipeline stage has none to send."""
        return step % self.every == 0 and bool(self.replica.layout.assignments)

    async def gossip(self, worker: Worker, state: WorkerState, index: int) -> WorkerState:
        """Replace the parameters with their mix over the graph ``index``, counted from 0."""
        return await self.mix_with_neighbors(worker, state, await self.send_to_neighbors(worker, state, index), index)

    async def send_to_neighbors(self, worker: Worker, state: WorkerState, index: int) -> Tensor:
        """Send the parameter shards over the graph ``index`` without blocking, and return the flat tensor sent."""
        x = await self._flatten(worker, state.params)
        sender = worker.labelled("gossip", "params", "params")
        me, peers = find_peers(self.job, worker)
        for neighbor in self.graphs.get_mixing(index).targets[me]:
            await sender.send(peers[neighbor], x, tag="gossip", wait=False)
        return x

    async def mix_with_neighbors(self, worker: Worker, state: WorkerState, sent: Tensor, index: int) -> WorkerState:
        """Receive each neighbor's shards and add ``weight * (received - sent)`` to the current parameters."""
        me, peers = find_peers(self.job, worker)
        weights = self.graphs.get_mixing(index).sources[me]
        received = [(await worker.receive(peers[j], tag="gossip")).tensor for j in weights]
        return state._replace(params=await self._mix(worker, state.params, sent, received, list(weights.values())))

    @uniform
    async def merge(self, worker: Worker, state: WorkerState) -> WorkerState:
        """Replace the parameters with their mean over all replicas, in one all-reduce."""
        replicas = worker.labelled("merge", "params", "params").mesh.replicas
        mean, stacks = await replicas.mean(await self._flatten(worker, state.params)), self._drop_padding(state.params)
        parts = zip(mean.split([x.numel() for x in stacks]), stacks, state.params, strict=True)
        return state._replace(
            params=[torch.cat([x.view(stack.shape), padded[len(stack) :]]) for x, stack, padded in parts]
        )

    @uniform
    async def _flatten(self, worker: Worker, params: list[Tensor]) -> Tensor:
        return torch.cat([x.flatten() for x in self._drop_padding(params)])

    @uniform
    async def _mix(
        self, worker: Worker, params: list[Tensor], sent: Tensor, received: list[Tensor], weights: list[float]
    ) -> list[Tensor]:
        stacks, mixed = self._drop_padding(params), []
        parts = (x.split([stack.numel() for stack in stacks]) for x in (sent, *received))
        for padded, x, local, *others in zip(params, stacks, *parts, strict=True):
            for other, weight in zip(others, weights, strict=True):
                x = (other - local).mul_(weight).view(x.shape).add_(x)
            mixed.append(x if len(x) == len(padded) else torch.cat([x, torch.zeros_like(padded[len(x) :])]))
        return mixed

    def _drop_padding(self, params: list[Tensor]) -> list[Tensor]:
        """Return the stacks of parameter shards without the all-zero entries that pad them."""
        return [x[: len(a.stack.names)] for a, x in zip(self.replica.layout.assignments, params, strict=True)]


@schedules.register("gossip")
class Gossip(MixingSchedule):
    """D-PSGD: replicas train independently and mix their parameters with their neighbors in a graph.

    Each replica computes ``x_i + sum_j W_ij (x_j - x_i)`` with the weights W of the round's graph. Each worker sends
    its shard, encoded with ``wire.params``, to the same shard of the neighboring replicas, and waits only for those
    neighbors. Evaluation uses the mean of the replicas unless ``evaluation.of`` is set.

    Optimizer state and model buffers are not mixed. With SGD on the complete graph, ``adapt_combine`` equals
    data-parallel training. See docs/catalogue.md#decentralized-training.

    Paper: arXiv 1705.09056.

    Bytes: One model to each neighbor per round.

    Checked against: A plain loop (``tests/extras/catalog/schedules/test_gossip.py``), and the graphs of networkx
    (``tests/training/schedules/test_graphs.py``).

    Attributes:
        order: ``adapt_combine`` mixes the parameters from after the optimizer step. ``combine_adapt``, as in the paper,
            mixes those from before the step, so that communication overlaps with compute.
    """

    name: str = "gossip"
    order: Literal["adapt_combine", "combine_adapt"] = "combine_adapt"

    def program(self, job: Job) -> GossipProgram:
        return GossipProgram(job, self)


class GossipProgram(MixingProgram):
    """The D-PSGD worker program: local training steps with parameter exchanges between neighbors."""

    settings: Gossip

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        communicates, adapts_first = self.mixes(step), self.settings.order == "adapt_combine"
        before, index = state, step // self.every - 1
        if communicates and not adapts_first:
            sent = await self.send_to_neighbors(worker, state, index)
        state, report = await self.train(worker, state, step)
        if communicates:
            if adapts_first:
                sent = await self.send_to_neighbors(worker, state, index)
            state = await self.mix_with_neighbors(worker, state, sent, index)
        return await self.finish_step(worker, state, step, report, before if communicates else None)
