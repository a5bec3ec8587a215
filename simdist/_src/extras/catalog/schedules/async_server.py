"""Asynchronous parameter server: each worker pushes a gradient when it is ready and pulls the latest parameters."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any, ClassVar, Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.extras.catalog.schedules.parameter_server import (
    SERVER,
    ServerProgram,
    ServerSchedule,
    UnshardedPasses,
    iter_segment_simulations,
)
from simdist._src.training.optimizers.base import MeshShape
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pass_order import build_pass_order, sequential_segments
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.parallelism.replica_statistics import average_models
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.requests import Message
from simdist._src.worker.program.state_serialization import DynamicState, count_bytes

#: Sent in place of a parameter version to stop a worker.
STOP_VERSION = -1


class ServerState(NamedTuple):
    """The parameter server's state: parameters, stacked by shape, and the optimizer state of each stack."""

    params: list[Tensor]
    rules: list[Any]


class BufferedServerState(NamedTuple):
    """The server's state for a model with mutable buffers: also the buffers at each worker's last applied push."""

    params: list[Tensor]
    rules: list[Any]
    buffers: DynamicState


class AveragedServerState(NamedTuple):
    """The server's state if it also keeps a weight average."""

    params: list[Tensor]
    rules: list[Any]
    buffers: DynamicState
    averages: list[Tensor]


AnyServerState: TypeAlias = ServerState | BufferedServerState | AveragedServerState


class TrainerState(NamedTuple):
    """A training worker's state: the parameters that it last pulled with its own buffers, and their update count."""

    params: dict[str, Tensor]
    version: int


@schedules.register("async_server")
class AsyncServer(ServerSchedule):
    """Asynchronous parameter server: worker 0 applies the stale gradients that the other workers push.

    A step is one update on the server. The mesh must have one shard; every replica except the server is a training
    worker. Training workers keep their own mutable buffers, and evaluation uses the mean of those at their last pushes.

    Accumulation, mixed precision, SAM, privacy and attacks act on each worker's own gradient. The server clips each
    push and keeps the weight average. Attackers are counted from worker 1, and a private run reports no epsilon.

    Paper: None.

    Bytes: One model to the server and one back per step.

    Checked against: A plain loop that replays its updates (``tests/extras/catalog/schedules/test_async_server.py``).

    Attributes:
        staleness_weight: ``none``, or ``inverse_sqrt`` to scale the learning rate by (1 + s)^(-1/2) for a gradient that
            is s versions old (a baseline in arXiv 2401.09135).
    """

    name: str = "async_server"
    staleness_weight: Literal["none", "inverse_sqrt"] = "none"
    conflicts: ClassVar[Conflicts] = {
        "omniscient": "never has its replicas at the same step",
        "closure": "updates the model on a server without data",
    }
    train_loss_is: ClassVar[str] = (
        "loss of the batch that produced the last update, at the parameters that its worker had pulled"
    )

    def program(self, job: Job) -> AsyncServerProgram:
        return AsyncServerProgram(job, self.staleness_weight)


class AsyncServerProgram(ServerProgram):
    """The program of both the parameter server (worker 0) and the training workers."""

    def __init__(self, job: Job, staleness_weight: str) -> None:
        job = replace(job, mesh=MeshShape(1, 1)).exempt_server(job.mesh.replicas - 1)
        super().__init__(job)
        self.staleness_weight, self.mutable = staleness_weight, tuple(job.task.buffers())
        self.trainer = Replica(job, UnshardedPasses(job, range(job.accumulate), self.simulate_compute))
        self.passes = build_pass_order(self.layout.units, sequential_segments(job.task.units), 1)

    async def start(self, worker: Worker) -> AnyServerState | TrainerState:
        if worker.index != SERVER:
            return TrainerState({**self.job.task.buffers(), **self.job.task.initial()}, 0)
        return self._pack(await self.replica.start(worker.alone()), DynamicState())

    def _pack(self, model: WorkerState, pushed: DynamicState) -> AnyServerState:
        """Return the server's state as checkpoints store it, with only the fields that the job needs."""
        if self.job.keeps_average:
            return AveragedServerState(model.params, model.rules, pushed, model.averages)
        if self.mutable:
            return BufferedServerState(model.params, model.rules, pushed)
        return ServerState(model.params, model.rules)

    def get_trained(self, state: AnyServerState) -> WorkerState:
        buffers = average_models(getattr(state, "buffers", {}).values())
        return WorkerState(state.params, self.frozen, state.rules, {}, buffers, getattr(state, "averages", []))

    async def step(
        self, worker: Worker, state: AnyServerState | TrainerState, step: int
    ) -> tuple[AnyServerState | TrainerState, Report]:
        if isinstance(state, TrainerState):
            return await self.push(worker, state, step), {}
        return await self.serve(worker, state, step)

    def over(self, worker: Worker, state: AnyServerState | TrainerState, step: int, steps: int) -> bool:
        # Each worker pushes once more after the last update, and the server replies with STOP_VERSION.
        return state.version == STOP_VERSION if isinstance(state, TrainerState) else step == steps + worker.count - 2

    async def serve(self, worker: Worker, state: AnyServerState, version: int) -> tuple[AnyServerState, Report]:
        """Apply the next gradient to arrive and reply with the new parameters.

        Once training has finished, discard the gradient and tell its sender to stop.
        """
        message, report = await worker.receive(tag="grads"), Report()
        if version <= self.job.steps:
            staleness = version - 1 - message.note[0]
            state, report = await self.update(worker.alone(), state, message, version, staleness)
            state, report = await self.finish_step(worker, state, version, report)
            worker.observe(step=version, matrix="all", worker=message.source, staleness=staleness)
        down = worker.labelled("param_pull", "params", "params")
        note = version if version < self.job.steps else STOP_VERSION
        await down.send(
            message.source, self.flatten(self.layout.unstack(state.params)), tag="params", wait=False, note=note
        )
        return state, report

    async def update(
        self, alone: Worker, state: AnyServerState, push: Message, version: int, staleness: int
    ) -> tuple[AnyServerState, Report]:
        """Apply a push: its gradient, its buffers, and the elements of parameters that its forward pass changed."""
        _, loss, reached, *mutated = push.note
        replica, pushed = self.replica, DynamicState(getattr(state, "buffers", {}))
        model = WorkerState(state.params, self.frozen, state.rules, {}, {}, getattr(state, "averages", []))
        if mutated:
            after, changed = mutated
            pushed[str(push.source)] = {name: x for name, x in after.items() if name not in changed}
            if changed:
                params = self.layout.unstack(model.params)
                params |= {k: torch.where(mask, after[k].to(params[k]), params[k]) for k, mask in changed.items()}
                model = model._replace(params=self.layout.stack(params))
        if self.staleness_weight == "inverse_sqrt":
            replica = copy(replica)
            replica.job = replace(self.job, lr_factor=lambda step: (1 + staleness) ** -0.5)
        gradients = self.unflatten_gradient(alone, push.tensor, [loss, *reached])
        model, report = await replica.apply_gradients(alone, model, gradients, version)
        return self._pack(model, pushed), report

    async def simulate_compute(self, worker: Worker, scales: CostScales | None = None) -> None:
        """Simulate the compute time of one micro-batch's passes, issued as one group of operations."""
        backward_passes = 1 + sum(transform.extra_backward_passes for transform in self.job.transforms)
        await together(*iter_segment_simulations(self.job, worker, self.passes, scales, backward_passes))

    async def push(self, worker: Worker, state: TrainerState, step: int) -> TrainerState:
        """Compute a gradient at the last pulled parameters, push it to the server and pull new parameters."""
        params = state.params
        bounded = {
            piece.name: self.job.precision.computing(params[piece.name]) for piece in self.replica.mutable_pieces
        }
        buffers = {name: params[name] for name in self.mutable if name not in bounded}
        packed, (loss, *reached), after = await self.compute_flat_gradient(worker, self.trainer, params, buffers, step)
        changed = {name: after[name] != x for name, x in bounded.items()}
        note = (state.version, loss, reached, *([after, changed] if after else []))
        up = worker.labelled("grad_push", "gradients", "grads")
        await up.send(SERVER, packed, tag="grads", note=note, note_bytes=count_bytes(note))
        message = await worker.receive(SERVER, tag="params")
        return TrainerState(params | after | self.layout.cut(self.pieces, message.tensor, worker), message.note)
