"""Asynchronous parameter server: workers push gradients when they have them and pull what the server then has."""

from __future__ import annotations

from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.optimizers.base import MeshShape
from simdist.optimizers.cost_accounting import updated
from simdist.optimizers.param_groups import Assignment, sat_out
from simdist.parallelism import Layout
from simdist.parallelism.job import Job
from simdist.parallelism.pass_order import compute_backward, compute_forward
from simdist.program import Worker, together
from simdist.program.program import Program, Report
from simdist.schedules.schedule import Schedule, schedules

SERVER = 0
#: in place of the version that a worker gets: it is not to come again
DISMISSED = -1


class Serving(NamedTuple):
    """What the server holds: parameters and their rules' states, by stack."""

    params: list[Tensor]
    rules: list[Any]


class Training(NamedTuple):
    """What another worker holds: the parameters that it has pulled, whole, and how many updates these have had."""

    params: dict[str, Tensor]
    version: int


@schedules.register("async_server")
class AsyncServer(Schedule):
    """Asynchronous: worker 0 serves parameters, the others push stale gradients at their own pace.

    A step is one update on the server. The mesh is R x 1 (no shards): worker 0 and R - 1 workers that train.

    Attributes:
        staleness_weight: ``none``, or ``inverse_sqrt``: the learning rate of a gradient that is s versions old is
            scaled by (1 + s)^(-1/2), a baseline of arXiv 2401.09135.
    """

    name: str = "async_server"
    staleness_weight: Literal["none", "inverse_sqrt"] = "none"
    uniform: ClassVar[bool] = False
    timeless: ClassVar[bool] = False
    trains: ClassVar[frozenset[str]] = frozenset({"activation_checkpointing"})
    train_loss_is: ClassVar[str] = "one worker's batch behind the last update, by the parameters that it had pulled"

    def program(self, job: Job) -> AsyncServerProgram:
        return AsyncServerProgram(job, self.staleness_weight)


class AsyncServerProgram(Program):
    """What the server does with each push, and the workers between two of theirs.

    Raises:
        InputError: for a mesh with shards, or without a worker that trains.
    """

    def __init__(self, job: Job, staleness_weight: str) -> None:
        if job.mesh.shards != 1 or job.mesh.replicas < 2:
            raise InputError(
                f"schedule async_server: got a mesh of {job.mesh.replicas} replicas x {job.mesh.shards} shards; "
                f"expected 2 or more replicas x 1 shard: worker 0 is the server, the others train"
            )
        self.job = job
        self.layout = Layout(job.task.units, job.rule, MeshShape(1, 1), decay_of=job.decay_of, skips=job.task.skips)
        self.staleness_weight = staleness_weight
        self.pieces = self.layout.moving

    async def start(self, worker: Worker) -> Serving | Training:
        initial = self.job.task.initial()
        if worker.index != SERVER:
            return Training(initial, 0)
        alone = worker.alone()
        params = self.layout.stack(self.layout.shard(initial, alone))
        pairs = zip(self.layout.assignments, params, strict=True)
        return Serving(params, [a.rule.init(a.stack, x, a.worker(alone)) for a, x in pairs])

    async def step(self, worker: Worker, state: Serving | Training, step: int) -> tuple[Serving | Training, Report]:
        if isinstance(state, Serving):
            return await self.serve(worker, state, step)
        return await self.train(worker, state, step), {}

    def over(self, worker: Worker, state: Serving | Training, step: int, steps: int) -> bool:
        # the last push of every worker comes after the last update: it is answered by a dismissal
        return step == steps + worker.count - 2 if isinstance(state, Serving) else state.version == DISMISSED

    async def parameters(self, worker: Worker, state: Serving | Training) -> dict[str, Tensor] | None:
        return self.judged(state, worker.alone()) if isinstance(state, Serving) else None

    def whole(self, moving: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return all parameters: what does not move is what everybody began with."""
        return {**self.job.task.initial(), **moving} if self.layout.still else moving

    def flat(self, values: dict[str, Tensor]) -> Tensor:
        return torch.cat([values[piece.name].flatten() for piece in self.pieces])

    def unflat(self, x: Tensor) -> dict[str, Tensor]:
        parts = x.split([piece.size for piece in self.pieces])
        return {piece.name: part.view(piece.shape) for piece, part in zip(self.pieces, parts, strict=True)}

    async def serve(self, worker: Worker, state: Serving, version: int) -> tuple[Serving, Report]:
        """Apply the gradient that arrives first and answer with the new parameters; in the end, dismiss who sent it."""
        job, layout, alone = self.job, self.layout, worker.alone()
        message = await worker.receive(tag="grads")
        read, loss, reached = message.note
        report: Report = {}
        if version <= job.steps:
            staleness = version - 1 - read
            grads = layout.stack(self.unflat(message.tensor))
            new = await self.update(state.params, state.rules, grads, version, staleness, alone)
            if reached:
                flags = dict(zip(job.told, torch.tensor(reached) > 0, strict=True))
                before = zip(state.params, state.rules, strict=True)
                every = zip(layout.assignments, before, new, strict=True)
                new = [sat_out(a, flags, old, later) for a, old, later in every]
            state = Serving([x for x, _ in new], [rule for _, rule in new])
            report = {
                "train_loss": loss,
                "val_loss": self.validate(state, alone) if job.evaluates(version) else None,
                "lr": job.lr(job.rule, version) * self.weight(staleness),
            }
            worker.observe(step=version, matrix="all", worker=message.source, staleness=staleness)
        down = worker.labelled("param_pull", "params", "params")
        note = version if version < job.steps else DISMISSED
        await down.send(message.source, self.flat(layout.unstack(state.params)), tag="params", wait=False, note=note)
        return state, report

    async def update(
        self, params: list[Tensor], states: list[Any], grads: list[Tensor], version: int, staleness: int, alone: Worker
    ) -> list[tuple[Tensor, Any]]:
        weight = self.weight(staleness)
        updates = [
            updated(a, x, g, s, weight * self.job.lr(a.rule, version), self.named(a, alone))
            for a, x, g, s in zip(self.layout.assignments, params, grads, states, strict=True)
        ]
        return await together(*updates)

    def named(self, a: Assignment, alone: Worker) -> Worker:
        return a.worker(alone).labelled("optimizer", a.stack.title, method=self.job.rule.name)

    async def passes(self, worker: Worker) -> None:
        """Compute all units forth and back, as one piece of work."""
        job, passes = self.job, self.layout.passes
        forth = [compute_forward(worker, one, job.computes_in) for one in passes.forward]
        keeps = job.activation_checkpointing
        back = [compute_backward(worker, one, job.computes_in, keeps) for one in passes.backward if one.runs]
        await together(*forth, *back)

    def weight(self, staleness: int) -> float:
        return 1.0 if self.staleness_weight == "none" else float((1 + staleness) ** -0.5)

    def judged(self, state: Serving, alone: Worker) -> dict[str, Tensor]:
        """Return the parameters that the rules hand out for evaluation; workers get those that are trained."""
        return self.whole(
            self.layout.unstack(
                a.rule.evaluated(a.stack, x, rule, a.worker(alone))
                for a, x, rule in zip(self.layout.assignments, state.params, state.rules, strict=True)
            )
        )

    def validate(self, state: Serving, alone: Worker) -> Tensor:
        task = self.job.task
        return alone.ops.evaluate(task.judge, self.judged(state, alone), {}, task.validation).mean()

    async def train(self, worker: Worker, state: Training, step: int) -> Training:
        """Compute a gradient on whatever parameters came last, push it, and pull."""
        await self.passes(worker)
        gradients = worker.ops.gradients(self.job.objective(step), state.params, {})
        loss, *reached = gradients.loss().reshape(-1).tolist()
        note = (state.version, loss, reached)
        up = worker.labelled("grad_push", "gradients", "grads")
        await up.send(SERVER, gradients.packed(self.flat), tag="grads", note=note)
        message = await worker.receive(SERVER, tag="params")
        return Training(self.whole(self.unflat(message.tensor)), message.note)
