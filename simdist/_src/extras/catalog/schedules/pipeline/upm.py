"""Unextractable Protocol Models (arXiv 2605.23464): stages whose weights fit together only at one time."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import to_matmul_dtype
from simdist._src.base.settings import Fraction, PositiveInt
from simdist._src.extras.catalog.schedules.pipeline.adapted_decoder import name_dtype, replace_task, take_rows
from simdist._src.extras.catalog.schedules.pipeline.upm_model import MorphedDecoder
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.pipeline.links import name_boundary
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.pipeline.synchronous import PipelineSchedule
from simdist._src.training.schedules.schedule import Conflicts, Periodic, schedules
from simdist._src.worker.linalg.flops import count_inverse, count_qr
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, Report
from simdist._src.worker.program.state_serialization import count_bytes

MORPH = "morph"


@schedules.register("upm")
class UPM(Periodic, PipelineSchedule):
    """Unextractable Protocol Models: stages keep changing their basis, so copies from different times do not fit.

    In a morph, each stage draws a transform T, folds it into its last matrix and sends it to the next stage, which
    rewrites its weights and optimizer moments for the residual stream ``x T``. The model's function does not change.
    Norm gains are frozen at one. The saved model is an ordinary one, in the original basis.

    First moments transform like gradients, and elementwise second moments by the squared coefficients. Other state,
    such as low-rank bases and compression residuals, is unchanged. Orthogonal morphs do not affect SGD, nor Muon except
    for its AdamW parameters.

    It needs ``byte_gpt``, ``decoder`` or a task with ``describe_residual_stream()``, without tied embeddings or
    ``mesh.tensor``.

    Paper: arXiv 2605.23464.

    Bytes: As ``pipeline``, plus ``width^2`` elements per morph, boundary and replica. The next stage's shards
    all-gather T, and the output weights with their moments.

    Deviations: Changing a whole stage's basis, instead of keeping skip matrices, is our choice.

    Checked against: Training without morphs (``tests/extras/catalog/schedules/pipeline/test_upm.py``).

    Attributes:
        every: Steps between morphs.
        epsilon: The logarithms of T's singular values are uniform in [-epsilon, epsilon], less their mean. With 0, T
            is orthogonal; otherwise each norm costs a product with a width x width matrix.
    """

    name: str = "upm"
    every: PositiveInt = 100
    epsilon: Fraction = 0.0

    conflicts: ClassVar[Conflicts] = {
        "one_stage": "acts between stages",
        **dict.fromkeys(("modes", "kept_weights"), "morphs only the trained weights and their moments"),
    }

    def adapt_job(self, job: Job) -> Job:
        return replace_task(job, MorphedDecoder(job.task, job.stages, self.name, not self.epsilon, job.seed))

    def program(self, job: Job) -> Program:
        return MorphProgram(job, self)


class BasisChange(NamedTuple):
    """A linear map of parameters or moments: ``x @ right`` for ``readers`` and ``left @ x`` for ``writers``."""

    readers: Collection[str]
    right: Tensor
    writers: Collection[str]
    left: Tensor

    async def apply(self, worker: Worker, values: Values, sharded: bool = True) -> Values:
        """Return ``values``, which are this worker's shards or full tensors, with readers and writers transformed."""
        new = {name: (x.to(self.right) @ self.right).to(x) for name, x in values.items() if name in self.readers}
        if columns := {name: x.reshape(len(x), -1) for name, x in values.items() if name in self.writers}:
            # Writers are sharded along the stream, so each new row needs all old ones.
            joined, left = torch.cat(list(columns.values()), -1), self.left
            if sharded:
                shards = worker.labelled(MORPH, "writers", "packed", name_dtype(joined.dtype)).mesh.shards
                joined, left = (await shards.all_gather(joined, -2))[: len(left)], take_rows(left, worker)
            parts = (left @ joined.to(left)).split([x.shape[-1] for x in columns.values()], -1)
            for name, x in zip(columns, parts, strict=True):
                new[name] = x.reshape(values[name].shape).to(values[name]).contiguous()
        if new:
            await worker.labelled(MORPH, "weights").compute(
                2.0 * len(self.left) * sum(x.numel() for x in new.values()),
                "fold",
                memory_bytes=2 * count_bytes(new),
                work="products",
                format=to_matmul_dtype(self.left.dtype),
                kernels=len(new),
            )
        return values | new


class MorphProgram(ReplicaProgram):
    """One stage's synchronous training step, and its part of each morph."""

    def __init__(self, job: Job, settings: UPM) -> None:
        stage = job.stage
        assert stage is not None
        assert isinstance(stage.split.whole, MorphedDecoder), "the job must come from UPM.adapt_job"
        super().__init__(job)
        self.settings = settings
        self.model, self.index, self.roles = stage.split.whole, stage.index, stage.split.whole.roles[stage.index]

    async def train(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        state, report = await self.replica.train(worker, state, step)
        if step % self.settings.every == 0:
            state = await self._morph(worker, state, step)
        return state, report

    async def _morph(self, worker: Worker, state: WorkerState, step: int) -> WorkerState:
        if self.roles.bridge is not None:
            transform = await self._send_transform(worker, state.still[self.roles.bridge], step)
            change = BasisChange((), transform, (self.roles.bridge,), transform.mT)
            state = state._replace(still=await change.apply(worker, state.still))
        return await self._change_basis(worker, state, *await self._receive_transform(worker)) if self.index else state

    async def _send_transform(self, worker: Worker, like: Tensor, step: int) -> Tensor:
        """Draw T, which all workers of the stage derive from a shared seed, and send this shard's rows of it."""
        width, epsilon, dtype = self.model.width, self.settings.epsilon, torch.promote_types(like.dtype, torch.float32)
        if like.is_meta:
            transform = like.new_empty(width, width, dtype=dtype)
        else:
            transform = self.model.draw_transform(self.index, step, epsilon).to(like.device, dtype)
        flops = 2 * count_qr(width, width) + 2.0 * width**3 if epsilon else count_qr(width, width)
        await worker.labelled(MORPH, "transform").compute(flops, "draw", work="factorisation", format="float64")
        boundary = name_boundary(self.index, self.index + 1)
        sender = worker.across_stages().labelled(MORPH, boundary, "packed", name_dtype(dtype))
        await sender.send(self.index + 1, take_rows(transform, worker), tag=MORPH, wait=False, queued=True)
        return transform

    async def _receive_transform(self, worker: Worker) -> tuple[Tensor, Tensor]:
        """Return the previous stage's T and its inverse."""
        width, rows = self.model.width, (await worker.across_stages().receive(self.index - 1, tag=MORPH)).tensor
        worker = worker.labelled(MORPH, "transform", "packed", name_dtype(rows.dtype))
        transform = (await worker.mesh.shards.all_gather(rows, -2))[:width]
        if not self.settings.epsilon:
            return transform, transform.mT
        await worker.compute(count_inverse(width), "invert", work="factorisation", format="float64")
        return transform, torch.linalg.inv(transform.double()).to(transform)

    async def _change_basis(
        self, worker: Worker, state: WorkerState, transform: Tensor, inverse: Tensor
    ) -> WorkerState:
        """Return the state for the stream ``x T``: the weights, their averages and the optimizer's moments."""
        layout, readers, writers = self.replica.layout, self.roles.readers, self.roles.writers
        weights = BasisChange(readers, inverse.mT, writers, transform.mT)
        # Gradients transform by the inverse transpose, and their variances, if uncorrelated, by its squared entries.
        moments = {
            1: BasisChange(readers, transform, writers, inverse),
            2: BasisChange(readers, transform.square(), writers, inverse.square()),
        }

        async def transform_moment(a: Assignment, x: Tensor, order: MomentOrder, sharded: bool) -> Tensor:
            return a.joined(await moments[order].apply(worker, a.parted(x), sharded))

        local = await weights.apply(worker, self.replica.local(state, state.params))
        averages = state.averages and layout.stack(await weights.apply(worker, layout.unstack(state.averages)))
        rules = [
            a.rule.bound_moments(await a.rule.transform_moments(a.stack, rule, partial(transform_moment, a)))
            for a, rule in zip(layout.assignments, state.rules, strict=True)
        ]
        still = {name: local[name] for name in state.still}
        return state._replace(params=layout.stack(local), still=still, rules=rules, averages=averages)
