"""The worker program of gradient coding (see :mod:`simdist._src.extras.catalog.schedules.robust.gradient_coding`).

Coded worker i, which holds chunk i of the data, is worker i + 1 of the run. In each round the server sends every worker
the parameters of the new job and its tasks. A worker answers with one message for all tasks, unless the next round's
assignment arrives first.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.extras.catalog.schedules.parameter_server import (
    SERVER,
    ServerProgram,
    UnshardedPasses,
    iter_segment_simulations,
)
from simdist._src.extras.catalog.schedules.robust.coding_schemes import CodingScheme, Task
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.worker.program import Worker
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.requests import Message
from simdist._src.worker.program.state_serialization import DynamicState, count_bytes

#: Sent in place of a round number to stop a worker.
STOP_ROUND = -1


class ServerState(NamedTuple):
    """The server's state.

    Attributes:
        round: Number of rounds completed.
        results: For each open task (see :func:`_make_key`), by worker: the coded gradient and the side information.
        history: ``late`` lists the workers that missed each recent round.
    """

    model: WorkerState
    round: int
    results: DynamicState
    history: DynamicState


class TrainerState(NamedTuple):
    """A coded worker's state.

    Attributes:
        round: The round of the latest assignment.
        models: For each open job, its flat parameters and its buffers.
        pending: ``tasks`` lists the tasks of that round, unless they are done.
    """

    round: int
    models: DynamicState
    pending: DynamicState


def _make_key(job: int, part: int) -> str:
    return f"{job}/{part}"


class CodedProgram(ServerProgram):
    """The program of the server and the coded workers. A step is one update, or one attempt at a round's tasks.

    Args:
        job: The job on a mesh of one worker.
        patience: How much longer than for a round's first result the server waits for the others, as a fraction. If
            None, a round ends as soon as it can.
    """

    def __init__(self, job: Job, scheme: CodingScheme, workers: int, patience: float | None) -> None:
        super().__init__(job)
        self.scheme, self.workers, self.patience = scheme, workers, patience
        share = job.accumulate // scheme.size
        #: The micro-batches of each part.
        self.micros = [range(*ends) for ends in pairwise([0, *accumulate(share * p.size for p in scheme.parts)])]
        self.trainers = [Replica(job, UnshardedPasses(job, micros)) for micros in self.micros]

    async def start(self, worker: Worker) -> ServerState | TrainerState:
        if worker.index != SERVER:
            return TrainerState(0, DynamicState(), DynamicState(tasks=[]))
        return ServerState(await self.replica.start(worker.alone()), 0, DynamicState(), DynamicState(late=[]))

    def over(self, worker: Worker, state: ServerState | TrainerState, step: int, steps: int) -> bool:
        return state.round == STOP_ROUND if isinstance(state, TrainerState) else step >= steps

    async def step(
        self, worker: Worker, state: ServerState | TrainerState, step: int
    ) -> tuple[ServerState | TrainerState, Report]:
        if isinstance(state, TrainerState):
            return await self._train(worker, state), {}
        while state.round < step + self.scheme.delay:
            state = await self._run_round(worker, state)
        state, report = await self._update(worker.alone(), state, step)
        if step == self.job.steps:
            await self._send_assignments(worker, None, [(STOP_ROUND, [], {})] * self.workers)
        return await self.finish_step(worker, state, step, report)

    def get_trained(self, state: ServerState) -> WorkerState:
        return state.model

    # -- server -------------------------------------------------------------------------------------------------------

    async def _run_round(self, worker: Worker, state: ServerState) -> ServerState:
        """Assign the next round's tasks, and collect results until the scheme can do without the rest."""
        round, steps, results = state.round + 1, self.job.steps, state.results

        def delivered(job: int, part: int) -> Collection[int]:
            return [int(index) for index in results.get(_make_key(job, part), ())]

        tasks = [
            [list(task) for task in self.scheme.assign(round, index, delivered) if task.job <= steps]
            for index in range(self.workers)
        ]
        params = self.flatten(self.replica.layout.unstack(state.model.params)) if round <= steps else None
        buffers = {} if params is None else dict(state.model.buffers)
        started = await worker.read_clock()
        await self._send_assignments(worker, params, [(round, task, buffers) for task in tasks])
        late, earlier = {index for index, assigned in enumerate(tasks) if assigned}, state.history["late"]
        deadline: float | None = None
        while late:
            if not self.scheme.tolerates([*earlier, late]) or (self.patience is not None and deadline is None):
                message: Message | None = await worker.receive(tag="results")
            else:
                timeout = 0.0 if deadline is None else max(0.0, deadline - await worker.read_clock())
                message = await worker.poll("results", timeout)
            if message is None:
                break
            if message.note[0] != round:  # it missed the end of its round
                continue
            index = message.source - 1
            late.remove(index)
            for task, coded, side in zip(tasks[index], message.tensor, message.note[1], strict=True):
                results.setdefault(_make_key(*task), {})[str(index)] = [coded, side]
            if deadline is None and self.patience is not None:
                deadline = started + (1 + self.patience) * (await worker.read_clock() - started)
        state.history["late"] = [*earlier, sorted(late)][-self.scheme.window :]
        return state._replace(round=round)

    async def _send_assignments(self, worker: Worker, params: Tensor | None, notes: list[Any]) -> None:
        if params is None:
            sender, params = worker.labelled("assignment", "", "packed", "none"), torch.zeros(0)
        else:
            sender = worker.labelled("param_pull", "params", "params")
        for index, note in enumerate(notes):
            await sender.send(
                index + 1, params, tag="assignment", wait=False, note=note, queued=True, note_bytes=count_bytes(note)
            )

    async def _decode(self, alone: Worker, state: ServerState, step: int) -> tuple[Tensor, Tensor, Values]:
        """Remove a job's results from ``state``; return its mean gradient and loss, and its first chunk's buffers."""
        terms: list[tuple[float, Tensor]] = []
        losses: list[list[float]] = []
        buffers: Values = {}
        for part, (code, _) in enumerate(self.scheme.parts):
            results = {int(index): x for index, x in state.results.pop(_make_key(step, part)).items()}
            assert code.can_decode(results)
            terms += [(weight / self.workers, results[index][0]) for index, weight in code.decode(results).items()]
            by_chunk = {chunk: loss for _, side in results.values() for chunk, loss in side["losses"].items()}
            losses += [by_chunk[str(chunk)] for chunk in range(self.workers)]
            if part == 0:
                buffers = next(side["buffers"] for _, side in results.values() if "buffers" in side)
        # Results in older checkpoints lack the count of micro-batches without labels.
        width = max(map(len, losses))
        losses = [[*row, *[0.0] * (width - len(row))] for row in losses]
        loss = torch.tensor(losses, dtype=torch.float64).sum(0) / self.workers
        return await _combine(alone, terms, "decode"), loss, buffers

    async def _update(self, alone: Worker, state: ServerState, step: int) -> tuple[ServerState, Report]:
        """Decode the gradient of ``step`` and apply it."""
        replica, layout, model = self.replica, self.layout, state.model
        flat, loss, buffers = await self._decode(alone, state, step)
        gradients = self.unflatten_gradient(alone, flat.to(model.params[0].dtype), loss.tolist())
        if replica.mutable_pieces:
            local = layout.unstack(model.params)
            for name in (piece.name for piece in replica.mutable_pieces):
                local[name] = local[name] + buffers[name].to(local[name].dtype)
            model = model._replace(params=layout.stack(local))
        model = model._replace(buffers={name: buffers[name] for name in model.buffers})
        model, report = await replica.apply_gradients(alone, model, gradients, step)
        report.pop("loss_scale", None)  # the workers find their own
        return state._replace(model=model), report

    # -- coded workers ------------------------------------------------------------------------------------------------

    async def _train(self, worker: Worker, state: TrainerState) -> TrainerState:
        """Work on the latest assignment until its results are sent or a newer one arrives."""
        if not state.pending["tasks"]:
            state = self._accept(state, await worker.receive(SERVER, tag="assignment"))
        while (newer := await worker.poll("assignment")) is not None:
            state = self._accept(state, newer)
        tasks = [Task(*task) for task in state.pending["tasks"]]
        if not tasks:
            return state
        assert worker.index is not None
        passes = [
            self.job.batch_costs.measure_worker(chunk + 1, task.job, micro)
            for task in tasks
            for chunk in self.scheme.parts[task.part].code.encode(worker.index - 1)
            for micro in self.micros[task.part]
        ]
        if (newer := await self._simulate_passes(worker, passes)) is not None:
            return self._accept(state, newer)
        results = [await self._compute_task(worker, task, *state.models[str(task.job)]) for task in tasks]
        coded, note = torch.stack([x for x, _ in results]), (state.round, [side for _, side in results])
        sender = worker.labelled("grad_push", "gradients", "grads")
        await sender.send(
            SERVER, coded, tag="results", wait=False, note=note, queued=True, note_bytes=count_bytes(note)
        )
        return state._replace(pending=DynamicState(tasks=[]))

    def _accept(self, state: TrainerState, assignment: Message) -> TrainerState:
        """Replace the pending tasks by those of ``assignment``, and keep its model for as long as its job is open."""
        round, tasks, buffers = assignment.note
        models = {job: x for job, x in state.models.items() if int(job) >= round - self.scheme.delay}
        models[str(round)] = [assignment.tensor, buffers]
        return TrainerState(round, DynamicState(models), DynamicState(tasks=tasks))

    async def _simulate_passes(self, worker: Worker, batches: list[CostScales]) -> Message | None:
        """Simulate some micro-batches, but stop between FSDP units at a newer assignment, which is returned."""
        for scales in batches:
            for simulation in iter_segment_simulations(self.job, worker, self.replica.layout.passes, scales):
                await simulation
                if (newer := await worker.poll("assignment")) is not None:
                    return newer
        return None

    async def _compute_task(
        self, worker: Worker, task: Task, flat: Tensor, buffers: Values
    ) -> tuple[Tensor, dict[str, Any]]:
        """Return a task's coded gradient, and side information.

        The latter holds each chunk's loss. Chunk 0 also gives the new buffers, as rank 0 does under DDP, and the
        changes that its forward pass made to trainable parameters.
        """
        assert worker.index is not None
        trainer, params = self.trainers[task.part], self.layout.cut(self.pieces, flat, worker)
        mutable = {piece.name: self.job.precision.computing(params[piece.name]) for piece in trainer.mutable_pieces}
        terms, side = [], dict[str, Any](losses={})
        for chunk, weight in self.scheme.parts[task.part].code.encode(worker.index - 1).items():
            holder = replace(worker, ops=worker.ops.with_batches_of(chunk + 1))
            gradient, loss, after = await self.compute_flat_gradient(holder, trainer, params, buffers, task.job)
            terms.append((weight, gradient))
            side["losses"][str(chunk)] = loss
            if chunk == task.part == 0:
                side["buffers"] = {name: x - mutable[name] if name in mutable else x for name, x in after.items()}
        return await _combine(worker, terms, "encode"), side


async def _combine(worker: Worker, terms: list[tuple[float, Tensor]], what: str) -> Tensor:
    """Return the weighted sum of flat tensors, in the order given, and simulate its cost."""
    (weight, first), *rest = terms
    await worker.labelled("coding").compute(
        2.0 * len(terms) * first.numel(), what, memory_bytes=(len(terms) + 1) * first.nbytes, work="elementwise"
    )
    total = weight * first
    for weight, x in rest:
        total = total + weight * x
    return total
