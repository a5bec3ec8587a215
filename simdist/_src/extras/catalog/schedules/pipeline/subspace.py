"""Protocol Models (Ramasinghe et al., arXiv 2506.01260): lossless low-rank messages between pipeline stages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from itertools import chain
from math import prod
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.extras.catalog.schedules.pipeline.adapted_decoder import (
    AdaptedDecoder,
    name_dtype,
    replace_task,
    take_rows,
)
from simdist._src.models.stages import Layer, Tensors
from simdist._src.models.workload import Task
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.pipeline.links import Direction, PlainLink, StageLink, name_boundary
from simdist._src.training.parallelism.pipeline.passes import PipelineStep
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.pipeline.synchronous import PipelineSchedule
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.objective import MicroBatch
from simdist._src.worker.program.program import Program, Report
from simdist._src.worker.program.random import normal


@schedules.register("subspace")
class Subspace(PipelineSchedule):
    """Protocol Models: a decoder writes to a subspace of its residual stream, so stages send ``rank`` numbers a token.

    All stages share a random orthonormal basis R [width, rank]. The attention and MLP output weights are kept in its
    span, and the embeddings change only within it. The stream x is then ``x R R^T`` plus a fixed embedding, so a stage
    sends ``x R`` and the token ids, and receives the gradient as ``g R``, without loss. R stays the same for the run.

    The output of the last stage crosses no link, so its blocks keep their full rank. Without stages, the last block
    does. The model thus depends on the last split point. Gradients are projected before reduction and clipping, and
    weights after each update. The saved model is an ordinary one.

    It needs ``byte_gpt``, ``decoder`` or a task with ``describe_residual_stream()``, without ``mesh.tensor``.

    Paper: arXiv 2506.01260.

    Bytes: Per token and boundary, ``rank`` elements each way and a token id of 1, 2 or 4 bytes forward. In each step,
    shards all-reduce ``rank`` elements per column of the constrained weights, and replicas one model.

    Deviations: The paper's basis refresh and modified AdamW are not implemented. PluralisResearch/ProtocolNanoGPT has
    one block per stage and exempts the last; exempting all blocks of a longer last stage is our choice.

    Checked against: ``pipeline`` at full rank, and the uncompressed activations
    (``tests/extras/catalog/schedules/pipeline/test_subspace.py``).

    Attributes:
        rank: Dimension k of the subspace, at most the model's width. Null is the width / 8, rounded up.
    """

    name: str = "subspace"
    rank: PositiveInt | None = None

    def adapt_job(self, job: Job) -> Job:
        return replace_task(job, SubspaceDecoder(job.task, self, job.seed, job.stages))

    def program(self, job: Job) -> Program:
        return SubspaceProgram(job)


class SubspaceDecoder(AdaptedDecoder):
    """A decoder whose writers start in the subspace, and whose writers and embeddings get gradients only within it.

    Writers after the last boundary between ``stages`` are exempt. Gradients are projected in the backward pass, so
    reduction, compression and clipping see the same values wherever the other boundaries are.
    """

    def __init__(self, base: Task, settings: Subspace, seed: int, stages: Sequence[StageTask] = ()) -> None:
        super().__init__(base, settings.name)
        self.rank, self._seed = settings.rank or -(-self.width // 8), seed
        if self.rank > self.width:
            raise InputError(f"schedule.rank: got {self.rank}; expected at most the model's width, {self.width}")
        blocks = [layer.params for layer in self.layers if not set(layer.params).isdisjoint(self.stream.writers)]
        upstream = {name for stage in stages[:-1] for name in stage.model.params} if stages else {*chain(*blocks[:-1])}
        self.writers = tuple(name for name in self.stream.writers if name in upstream)
        self.constrained = frozenset((*self.writers, *self.stream.tables))
        self.layers = [layer._replace(forward=partial(self._run_layer, layer)) for layer in self.layers]

    @cached_property
    def _basis(self) -> Tensor:
        basis: Tensor = torch.linalg.qr(normal((self.width, self.rank), self._seed, "subspace/basis")).Q
        return basis

    @cached_property
    def fixed(self) -> Values:
        """The part of each embedding table that is orthogonal to the subspace, which training does not change."""
        initial = self.base.initial()
        return {name: initial[name] - self.project(name, initial[name]) for name in self.stream.tables}

    def cast_basis(self, like: Tensor) -> Tensor:
        """Return R [width, rank] with the dtype and device of ``like``."""
        return like.new_empty(self.width, self.rank) if like.is_meta else self._basis.to(like)

    def project(self, name: str, x: Tensor) -> Tensor:
        """Project ``x``, which has the full shape of the writer or table ``name``, onto the subspace."""
        basis = self.cast_basis(x)
        return x @ basis @ basis.mT if name in self.stream.tables else basis @ (basis.mT @ x)

    def initial(self) -> Values:
        params = self.base.initial()
        return params | {name: self.project(name, params[name]) for name in self.writers}

    def _run_layer(self, layer: Layer, params: Values, x: Tensor | None, batch: Any) -> Tensor:
        # The added term is zero, so it changes only the gradient.
        own = {name: params[name] for name in layer.params if name in self.constrained}
        own = {name: w.detach() + self.project(name, w - w.detach()) for name, w in own.items()}
        return layer.forward(params | own, x, batch)


class SubspaceLink(StageLink):
    """Sends the coordinates of activations and their gradients in the subspace, and the token ids with the former."""

    def __init__(self, stage: StageTask, model: SubspaceDecoder) -> None:
        self._index, self._plain, self._model = stage.index, PlainLink(stage), model
        table = next(p for unit in model.units for p in unit.params if p.name == model.stream.token_table)
        self._id_dtype = next(
            t for t in (torch.uint8, torch.int16, torch.int32) if table.shape[0] <= torch.iinfo(t).max + 1
        )

    async def send(self, worker: Worker, direction: Direction, tensors: Tensors, micro: MicroBatch) -> None:
        (x,) = tensors
        await self._record_product(worker, x, "encode")
        # The fixed embedding is orthogonal to the basis, so it need not be subtracted.
        await self._plain.send(worker, direction, (x @ self._model.cast_basis(x),), micro)
        if direction == "activations":
            ids = x.new_empty(x.shape[:-1]) if x.is_meta else self._model.stream.read_tokens(micro.data)
            tensor = f"{name_boundary(self._index, self._index + 1)}.tokens"
            sender = worker.across_stages().labelled(direction, tensor, "packed", name_dtype(self._id_dtype))
            await sender.send(self._index + 1, ids.to(self._id_dtype), tag="tokens", wait=False, queued=True)

    async def receive(self, worker: Worker, direction: Direction, micro: MicroBatch) -> Tensors:
        (z,) = await self._plain.receive(worker, direction, micro)
        x = z @ self._model.cast_basis(z).mT
        if direction == "activations":
            ids = (await worker.across_stages().receive(self._index - 1, tag="tokens")).tensor
            x = x if x.is_meta else x + self._embed(ids.long()).to(x.dtype)
        await self._record_product(worker, x, "decode")
        return (x,)

    def _embed(self, ids: Tensor) -> Tensor:
        fixed, stream = self._model.fixed, self._model.stream
        x = F.embedding(ids, fixed[stream.token_table])
        return x if stream.position_table is None else x + fixed[stream.position_table][: ids.shape[-1]]

    async def _record_product(self, worker: Worker, x: Tensor, what: str) -> None:
        flops = 2.0 * x.numel() * self._model.rank
        await worker.labelled("subspace", what).compute(flops, what, memory_bytes=x.nbytes, kernels=1)


class SubspaceProgram(ReplicaProgram):
    """A synchronous training step, after which the constrained parameters are projected back onto the subspace."""

    def __init__(self, job: Job) -> None:
        model = job.task if job.stage is None else job.stage.split.whole
        assert isinstance(model, SubspaceDecoder), "the job must come from Subspace.adapt_job"
        super().__init__(job)
        self.model = model
        self._link = None if job.stage is None else SubspaceLink(job.stage, model)
        self._pieces = [piece for piece in self.replica.layout.moving if piece.name in model.constrained]

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        before, layout = state, self.replica.layout
        state, report = await self.replica.train(worker, state, step, pipeline=PipelineStep(self._link))
        local = layout.unstack(state.params)
        state = state._replace(params=layout.stack(local | await self._project(worker, local)))
        return await self.finish_step(worker, state, step, report, before)

    async def _project(self, worker: Worker, local: Values) -> Values:
        """Return the projected shards of the writers and tables. Elementwise optimizers step out of the subspace."""
        if not self._pieces:
            return {}
        model, like = self.model, next(iter(local.values()))
        basis, projected = model.cast_basis(like), {}
        # The full gradients and the shards of the weights each take two products with the basis.
        numel = sum(prod(piece.shape) + piece.size for piece in self._pieces)
        await worker.labelled("subspace", "weights").compute(
            4.0 * numel * model.rank, "project", memory_bytes=2 * numel * like.itemsize, kernels=4 * len(self._pieces)
        )
        for piece in (piece for piece in self._pieces if piece.name in model.stream.tables):
            fixed = 0 if like.is_meta else take_rows(model.fixed[piece.name], worker)
            projected[piece.name] = local[piece.name] @ basis @ basis.mT + fixed
        if writers := [piece for piece in self._pieces if piece.name in model.writers]:
            # Writers are sharded along the stream, so their coordinates are a sum over the shards.
            rows = take_rows(basis, worker)
            columns = [local[p.name].unsqueeze(-1) if len(p.shape) == 1 else local[p.name] for p in writers]
            shards = worker.labelled("subspace", "weights", "packed", name_dtype(like.dtype)).mesh.shards
            coordinates = await shards.sum(torch.cat([rows.mT @ x for x in columns], -1))
            for piece, x in zip(writers, (rows @ coordinates).split([x.shape[-1] for x in columns], -1), strict=True):
                projected[piece.name] = x.squeeze(-1) if len(piece.shape) == 1 else x
        return projected

    def held(self, worker: Worker, state: WorkerState) -> dict[str, float]:
        model, sizes = self.model, self.replica.held(worker, state)
        tables = sum(prod(p.shape) for unit in model.units for p in unit.params if p.name in model.stream.tables)
        sizes["parameters"] += (tables + model.width * model.rank) * state.params[0].itemsize
        return sizes
