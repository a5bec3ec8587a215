"""The training step divided between workers, which compute gradients, and a parameter server, which applies them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import torch
from torch import Tensor

from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.label_weights import weigh_labels
from simdist._src.training.parallelism.pass_order import PassOrder, compute_backward, compute_forward
from simdist._src.training.parallelism.pipeline.passes import PipelineStep
from simdist._src.training.parallelism.replica import TRAINING_FEATURES, Replica, WorkerState
from simdist._src.training.parallelism.worker_state import StepGradients
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Conflicts, Schedule
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.forward_segment import CostScales
from simdist._src.worker.program.worker import Gradients

SERVER = 0


class ServerSchedule(Schedule):
    """Base class for schedules whose worker 0 applies the other workers' gradients in the order of their arrival."""

    uniform: ClassVar[bool] = False
    timeless: ClassVar[bool] = False
    server_replicas: ClassVar[int] = 1
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"gradient_sync"}
    conflicts: ClassVar[Conflicts] = {
        "one_replica": "uses replica 0 as its server",
        "accumulate_sync": "sends each gradient in one message",
        **dict.fromkeys(("shards", "matrix_batches"), "updates the whole model on one worker"),
    }

    def adapt_job(self, job: Job) -> Job:
        return replace(super().adapt_job(job), precision=job.precision.widen_scaled_sums())

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job, mesh=MeshShape(1, 1))


@dataclass(frozen=True)
class UnshardedPasses:
    """The passes over ``micros`` of a worker that has the whole model. ``simulate`` takes the time of one, if given."""

    job: Job
    micros: Sequence[int]
    simulate: Callable[[Worker, CostScales], Awaitable[None]] | None = None

    async def run(
        self, worker: Worker, local: Values, buffers: Values, step: int, data_shard: int | None, options: PipelineStep
    ) -> Gradients:
        job = self.job
        if self.simulate is not None:
            for micro in self.micros:
                await self.simulate(worker, job.batch_costs.select(worker, step, micro, data_shard))
        params = {p.name: job.precision.computing(local[p.name]) for unit in job.task.units for p in unit.params}
        mutable = {name: params[name] for name in job.task.buffers() if name not in buffers}
        weights = await weigh_labels(job, worker, step, data_shard)
        scaler = options.scaler
        objective = weights.apply(job.objective(step, self.micros, data_shard, counts_unlabeled=True, scaler=scaler))
        while True:
            gradients = worker.ops.gradients(objective, params, buffers | mutable)
            if scaler is None or not scaler.has_overflowed:
                return gradients
            # The server counts on this gradient, so search for the scale on which a job would have settled.
            scaler.back_off()


def iter_segment_simulations(
    job: Job, worker: Worker, passes: PassOrder, scales: CostScales | None, backward_passes: int = 1
) -> Iterator[Coroutine[Any, Any, None]]:
    """Yield a coroutine for each forward and backward segment of a micro-batch, which simulates its compute time."""
    float8 = job.precision.float8
    for segment in passes.forward:
        yield compute_forward(worker, segment.scale(scales), job.computes_in, float8)
    for segment in passes.backward * backward_passes:
        if segment.runs:
            yield compute_backward(worker, segment.scale(scales), job.computes_in, job.activation_checkpointing, float8)


class ServerProgram(ReplicaProgram):
    """Base class for programs whose worker 0 holds the model. ``job`` has a mesh of one worker."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.layout, self.pieces = self.replica.layout, self.replica.layout.moving
        initial = job.task.initial() if self.layout.frozen_names else {}
        self.frozen = {name: initial[name] for name in self.layout.frozen_names}

    def list_model_replicas(self, step: int) -> Sequence[int]:
        return (SERVER,)

    def flatten(self, values: Values) -> Tensor:
        """Concatenate the trained parameters, or their gradients, for a message."""
        return torch.cat([values[piece.name].flatten() for piece in self.pieces])

    async def compute_flat_gradient(
        self, worker: Worker, trainer: Replica, params: Values, buffers: Values, step: int
    ) -> tuple[Tensor, list[float], Values]:
        """Return the worker's own gradient, its loss followed by the usage flags, and all that forward modified."""
        state = WorkerState(self.layout.stack(params), self.frozen, [], {}, buffers, [])
        state, gradients = await trainer.compute_gradients(replace(worker.alone(), ops=worker.ops), state, step)
        return self.flatten(gradients.shards), gradients.losses[0].reshape(-1).tolist(), state.buffers

    def unflatten_gradient(self, worker: Worker, flat: Tensor, loss: Sequence[float]) -> StepGradients:
        """Convert the results of :meth:`compute_flat_gradient` for :meth:`Replica.apply_gradients`."""
        losses = torch.tensor(loss, dtype=torch.float64).squeeze(0).to(flat.device)
        return StepGradients(self.layout.cut(self.pieces, flat, worker), [losses])
