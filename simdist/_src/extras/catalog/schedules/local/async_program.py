"""The worker program of asynchronous local SGD (see :mod:`.local.async_local_sgd`)."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.catalog.schedules.local.async_coordinator import (
    AsyncSettings,
    Coordinator,
    ServerState,
    Work,
    share_number,
)
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.parallelism.replica_statistics import average_models
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, Report
from simdist._src.worker.program.requests import Message
from simdist._src.worker.program.state_serialization import DynamicState, count_bytes


class AsyncState(NamedTuple):
    """A worker's state.

    Attributes:
        pulled: The flattened parameter shards at the start of ``work``.
        work: The current assignment, which has no steps while the replica waits and after it has finished.
        progress: ``reports`` lists the metrics of the steps taken in ``work``, and ``seconds`` is their duration.
        server: This worker's shard of the server, if its replica hosts it.
    """

    trained: WorkerState
    pulled: Tensor
    work: Work
    progress: DynamicState
    server: ServerState | None

    @property
    def remaining(self) -> int:
        """Number of steps left in the current assignment."""
        return self.work.steps - len(self.progress["reports"])


class AsyncLocalProgram(Program):
    """A program step is one local step or, on the hosting replica, one action of the server."""

    def __init__(self, job: Job, settings: AsyncSettings) -> None:
        self.job, self.settings = job, settings
        self.replica = Replica(job.restrict_to_replica())
        self.coordinator = Coordinator(job, settings)

    async def start(self, worker: Worker) -> AsyncState:
        trained = await self.replica.start(worker.within("shards"))
        params, replica = self.flatten(trained), worker.mesh.replicas.index
        assert replica is not None
        server = self.coordinator.start(params) if replica == self.settings.server else None
        work = Work(replica, 0, self.coordinator.first_steps)
        return AsyncState(trained, params, work, DynamicState(reports=[], seconds=0.0), server)

    def over(self, worker: Worker, state: AsyncState, step: int, steps: int) -> bool:
        return not state.work.steps if state.server is None else state.server.reported == steps

    async def step(self, worker: Worker, state: AsyncState, step: int) -> tuple[AsyncState, Report]:
        if state.server is not None:
            if self.coordinator.has_row(state.server):
                return await self.report(worker, state, state.server)
            return await self.serve(worker, state, state.server), {}
        state = await self.train(worker, state)
        if state.remaining:
            return state, {}
        push, server = await self.make_push(worker, state), self.coordinator.find_peer(worker, self.settings.server)
        sender = worker.labelled("outer_push", "params", "grads")
        await sender.send(server, push.tensor, tag=push.tag, note=push.note, note_bytes=count_bytes(push.note))
        reply = await worker.receive(server, tag="pull")
        return self.begin(state, Work(*reply.note), reply.tensor), {}

    async def train(self, worker: Worker, state: AsyncState) -> AsyncState:
        """Take the next local step, with the batches and learning rate of that step in the assigned data stream."""
        work, measures = state.work, self.settings.dynamic_updates
        step = work.after + work.steps - state.remaining + 1
        ops = worker.ops.with_batches_of(self.coordinator.find_peer(worker, work.stream))
        inner = replace(worker.within("shards"), ops=ops, observations=[])
        started = await worker.read_clock() if measures else 0.0
        trained, report = await self.replica.train(inner, state.trained, step)
        if measures:
            state.progress["seconds"] += await worker.read_clock() - started
        for row in inner.observations:
            worker.observe(**{**row, "step": step})
        metrics = {name: x.item() if isinstance(x, Tensor) else x for name, x in report.items() if x is not None}
        state.progress["reports"].append(metrics)
        return state._replace(trained=trained)

    async def make_push(self, worker: Worker, state: AsyncState) -> Message:
        """Return the pseudo-gradient of the finished assignment. The note's buffers go into the server's model."""
        assert worker.index is not None
        seconds = await share_number(worker, state.progress["seconds"])
        note = (state.work.version, state.progress["reports"], seconds, dict(state.trained.buffers))
        return Message(worker.index, "push", state.pulled - self.flatten(state.trained), note)

    def begin(self, state: AsyncState, work: Work, params: Tensor) -> AsyncState:
        """Start ``work`` from the flattened shards ``params``, keeping the inner optimizer's state and the buffers."""
        state = state._replace(work=work, progress=DynamicState(reports=[], seconds=0.0))
        if not work.steps:
            return state
        stacked = self.replica.layout.stack(self.unflatten(state.trained, params))
        return state._replace(trained=state.trained._replace(params=stacked), pulled=params)

    async def serve(self, worker: Worker, state: AsyncState, server: ServerState) -> AsyncState:
        """Apply the next push, end the grace period or take a local step, in this order of priority."""
        coordinator = self.coordinator
        push = await coordinator.receive(worker, server, idle=not state.work.steps)
        if push is None and state.work.steps and not state.remaining:
            push, state = await self.make_push(worker, state), self.begin(state, Work(), state.pulled)
        if push is not None:
            server = await coordinator.apply(worker, server, push)
            if self.settings.grace_period and server.training:
                return state._replace(server=server)
        elif not await coordinator.is_grace_over(worker, server):
            return await self.train(worker, state) if state.remaining else state
        server, work = await coordinator.release(worker, server)
        state = state._replace(server=server)
        return state if work is None else self.begin(state, work, server.outer.params)

    async def report(self, worker: Worker, state: AsyncState, server: ServerState) -> tuple[AsyncState, Report]:
        """Report the next row from shard 0, with the validation loss of the server's parameters if it is due."""
        # Yield to the run between rows, so that it can save a checkpoint or stop after any of them.
        await worker.sleep(0)
        server, row = self.coordinator.take_row(server)
        state, leads = state._replace(server=server), worker.mesh.shards.index == 0
        if self.job.evaluates(server.reported):
            params = await self.gather_params(worker, state.trained, server)
            if leads:
                buffers = average_models(server.buffers.values())
                row |= await self.replica.score(worker.alone(), params, buffers)
        return state, row if leads else {}

    async def parameters(self, worker: Worker, state: AsyncState) -> Values | None:
        """Return the server's parameters, and the mean of the buffers at the replicas' last pushes."""
        if state.server is None:
            return None
        params = await self.gather_params(worker, state.trained, state.server)
        return {**params, **average_models(state.server.buffers.values())} if worker.mesh.shards.index == 0 else None

    async def gather_params(self, worker: Worker, trained: WorkerState, server: ServerState) -> Values:
        """Return the server's full parameters, at no simulated cost."""
        return await self.replica.whole(worker, {**self.unflatten(trained, server.outer.params), **trained.still})

    def flatten(self, trained: WorkerState) -> Tensor:
        """Concatenate this worker's shards of the trained parameters."""
        return torch.cat([x.flatten() for x in self.replica.layout.unstack(trained.params).values()])

    def unflatten(self, like: WorkerState, flat: Tensor) -> Values:
        """Split the output of :meth:`flatten` into shards, by name."""
        shards = self.replica.layout.unstack(like.params)
        parts = flat.split([x.numel() for x in shards.values()])
        return {name: part.view(x.shape) for (name, x), part in zip(shards.items(), parts, strict=True)}
