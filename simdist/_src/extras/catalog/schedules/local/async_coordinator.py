"""The server of asynchronous local SGD, which applies pushes, assigns work and reports the run's steps.

Every shard of the hosting replica serves the same shard of the other replicas. All keep the same records, and follow
shard 0 in decisions that depend on time.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from simdist._src.base.settings import NonNegativeInt, PositiveInt, Settings
from simdist._src.base.settings.units import Seconds
from simdist._src.extras.catalog.schedules.local.async_nesterov import DelayedNesterov, NesterovState
from simdist._src.training.parallelism.job import Job
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.requests import Message
from simdist._src.worker.program.state_serialization import DynamicState


class AsyncSettings(Settings):
    """The settings of the schedule ``async_local_sgd``, which inherits them.

    Attributes:
        every: Local steps per push (H in the paper).
        outer: The server's optimizer, delayed Nesterov. ``buffer_size: 1`` is the naive baseline.
        dynamic_updates: Whether to use dynamic local updates (DyLU): a replica takes ``floor(every * v / max v)``
            steps, at least one, where v is its speed in its last assignment. The first assignment has ``every`` steps.
        grace_period: Simulated time for which the server holds its reply to a push, so that replicas that finish close
            together continue from the same parameters. It ends early once no replica is training.
        server: The replica that hosts the server.
    """

    every: PositiveInt = 100
    outer: DelayedNesterov = Field(default_factory=DelayedNesterov)
    dynamic_updates: bool = False
    grace_period: Seconds = 0.0
    server: NonNegativeInt = 0


class Work(NamedTuple):
    """An assignment: ``steps`` steps after step ``after`` of a data stream, from the parameters of ``version`` pushes.

    Stream r consists of the batches that replica r would use in a synchronous run.
    """

    stream: int = 0
    after: int = 0
    steps: int = 0
    version: int = 0


class ServerState(NamedTuple):
    """One shard of the server's state.

    Attributes:
        assigned: Number of steps handed out, per data stream.
        step_seconds: Each replica's time per step in its last assignment, or 0 if it has not been measured.
        training: Number of assignments that have not been pushed yet.
        deadline: End of the current grace period, in simulated seconds.
        reported: Number of rows reported.
        queues: ``waiting`` lists the replicas that wait for work, and ``reports`` the metrics of the local steps that
            are in no row yet.
        buffers: The model buffers at each replica's last push, by replica.
    """

    outer: NesterovState
    assigned: list[int]
    step_seconds: list[float]
    training: int
    deadline: float
    reported: int
    queues: DynamicState
    buffers: DynamicState


async def share_number(worker: Worker, value: float) -> float:
    """Return shard 0's ``value`` on all shards of a replica, at no simulated cost."""
    return float(await worker.mesh.measuring().shards.broadcast(torch.tensor(value, dtype=torch.float64), 0))


class Coordinator:
    """The server's operations. They may modify the lists and dicts of the state that they receive."""

    def __init__(self, job: Job, settings: AsyncSettings) -> None:
        self.job, self.settings = job, settings
        #: Every replica starts with this many steps of its own stream, because no speed is known yet.
        self.first_steps = min(settings.every, job.steps)

    def start(self, params: Tensor) -> ServerState:
        """Return the initial state for this worker's flattened parameter shards."""
        replicas = self.job.mesh.replicas
        return ServerState(
            self.settings.outer.init(params),
            assigned=[self.first_steps] * replicas,
            step_seconds=[0.0] * replicas,
            training=replicas,
            deadline=0.0,
            reported=0,
            queues=DynamicState(waiting=[], reports=[]),
            buffers=DynamicState(),
        )

    def find_peer(self, worker: Worker, replica: int) -> int:
        """Return the index of the worker in ``replica`` that holds the same shard as ``worker``."""
        assert worker.index is not None
        return self.job.mesh.group("replicas", worker.index)[replica]

    async def receive(self, worker: Worker, state: ServerState, idle: bool) -> Message | None:
        """Return the earliest push that has arrived. If ``idle``, wait for one until the grace period ends."""
        message = None
        if worker.mesh.shards.index == 0:
            if idle and not state.queues["waiting"]:
                message = await worker.receive(tag="push")
            else:
                timeout = max(0.0, state.deadline - await worker.read_clock()) if idle else 0.0
                message = await worker.poll("push", timeout)
        source = int(await share_number(worker, -1 if message is None else message.source))
        if message is None and source >= 0:
            replica = self.job.mesh.place("replicas", source)
            message = await worker.receive(self.find_peer(worker, replica), tag="push")
        return message

    async def apply(self, worker: Worker, state: ServerState, push: Message) -> ServerState:
        """Apply a push, and add its replica to those that wait for work."""
        settings, replica = self.settings, self.job.mesh.place("replicas", push.source)
        version, reports, seconds, buffers = push.note
        outer = settings.outer.update(state.outer, push.tensor, self.job.mesh.replicas)
        await settings.outer.record_cost(worker, push.tensor)
        if settings.grace_period and not state.queues["waiting"]:
            state = state._replace(deadline=await worker.read_clock() + settings.grace_period)
        state.queues["waiting"].append(replica)
        state.queues["reports"] += reports
        state.step_seconds[replica] = seconds / len(reports)
        state.buffers[str(replica)] = buffers
        if worker.mesh.shards.index == 0:
            staleness = state.outer.pushes - version
            worker.observe(
                step=state.reported + 1, matrix="all", worker=push.source, staleness=staleness, local_steps=len(reports)
            )
        return state._replace(outer=outer, training=state.training - 1)

    async def is_grace_over(self, worker: Worker, state: ServerState) -> bool:
        """Return whether replicas are waiting and their grace period has ended."""
        return bool(state.queues["waiting"] and await share_number(worker, await worker.read_clock() >= state.deadline))

    async def release(self, worker: Worker, state: ServerState) -> tuple[ServerState, Work | None]:
        """Send work to the waiting replicas; return the state and the hosting replica's work, if it was waiting."""
        own = None
        for replica in sorted(state.queues["waiting"]):
            work = self.assign(state, replica)
            state = state._replace(training=state.training + (work.steps > 0))
            if replica == self.settings.server:
                own = work
                continue
            if work.steps:
                sender, params = worker.labelled("outer_pull", "params", "params"), state.outer.params
            else:
                sender, params = worker.labelled("dismissal", "", "packed", "none"), state.outer.params[:0]
            await sender.send(self.find_peer(worker, replica), params, tag="pull", wait=False, note=tuple(work))
        state.queues["waiting"] = []
        return state, own

    def assign(self, state: ServerState, replica: int) -> Work:
        """Take the next steps of the least advanced data stream; there are none once all streams are used up."""
        steps, seconds = self.settings.every, state.step_seconds[replica]
        if seconds:
            # The margin keeps rounding in the clock from costing an equally fast replica a step.
            steps = max(1, math.floor(steps * min(filter(None, state.step_seconds)) / seconds + 1e-6))
        after = min(state.assigned)
        stream, steps = state.assigned.index(after), min(steps, self.job.steps - after)
        state.assigned[stream] += steps
        return Work(stream, after, steps, state.outer.pushes)

    def has_row(self, state: ServerState) -> bool:
        """Return whether enough local steps have been applied for another row: one per replica."""
        return len(state.queues["reports"]) >= self.job.mesh.replicas

    def take_row(self, state: ServerState) -> tuple[ServerState, Report]:
        """Remove the earliest local steps from the queue, and return their mean metrics as the next row."""
        replicas, reports = self.job.mesh.replicas, state.queues["reports"]
        state.queues["reports"] = reports[replicas:]
        row: dict[str, Any] = {"step": state.reported + 1, "val_loss": None}
        for name in dict.fromkeys(name for report in reports[:replicas] for name in report):
            values = [report[name] for report in reports[:replicas] if name in report]
            row[name] = values[0] if len(set(values)) == 1 else fmean(values)
        return state._replace(reported=state.reported + 1), row
