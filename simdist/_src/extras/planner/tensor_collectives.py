"""Simulates the collectives within a tensor-parallel group, on meta tensors.

Each rank's slice of the model is sharded, reduced and updated as if it were a whole model. Activations are sent
uncompressed, in the compute dtype. A real layer alternates between computation and collectives. A simulated layer
computes first and communicates afterward. The collectives are blocking, so the total time is the same.

For L blocks and a micro-batch of S tokens whose residual stream has A bytes, each of T workers sends (T - 1) / T times:

- ``tensor_forward``: (4 L + 2) A per micro-batch, and 24 S for an fp32 loss.
- ``tensor_backward``: ((4 + c) L + 2) A per micro-batch. c is 0 without activation checkpointing, 3 for ``full`` with
  sequence parallelism, and otherwise 2.
- ``grad_reduce``: twice the gradients of the norms and routers that see only part of the activations. As in
  FSDP2 of torch 2.16, they are summed in the dtype of the other gradient reductions.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import prod

import torch

from simdist._src.extras.planner import expert_collectives
from simdist._src.models.tensor_split import SegmentCollectives, TensorCollective
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.pass_order import SegmentPass
from simdist._src.training.parallelism.unit_layout import UnitLayout
from simdist._src.worker.program import Axis, Worker
from simdist._src.worker.program.transfer_labels import TENSOR_BACKWARD, TENSOR_FORWARD, cached_label


class SplitJob(Job):
    """A job that adds the collectives of tensor and expert parallelism after each segment's computation."""

    async def simulate_forward(self, worker: Worker, segment: SegmentPass) -> None:
        await super().simulate_forward(worker, segment)
        await expert_collectives.exchange_tokens(self, segment)
        for collectives in _list_collectives(self, segment):
            await _repeat_elementwise(worker, self, TENSOR_FORWARD, segment, collectives.redundant[0])
            await _issue(self, TENSOR_FORWARD, segment.unit.name, collectives.forward)

    async def simulate_backward(self, worker: Worker, segment: SegmentPass) -> None:
        await super().simulate_backward(worker, segment)
        await expert_collectives.exchange_token_grads(self, segment)
        for collectives in reversed(_list_collectives(self, segment)):
            recomputed = collectives.recomputed.get(self.activation_checkpointing, ())
            forward, backward = collectives.redundant
            await _repeat_elementwise(worker, self, TENSOR_BACKWARD, segment, backward + forward * bool(recomputed))
            await _issue(self, TENSOR_BACKWARD, segment.unit.name, recomputed + collectives.backward)

    async def sum_partial_gradients(self, unit: UnitLayout) -> None:
        partial = self.task.tensor_split.partial_gradients if self.task.tensor_split else ()
        if numel := sum(prod(piece.shape) for piece in unit.pieces if piece.name in partial):
            norms = TensorCollective("all_reduce", "norms", numel, self.reduces_in)
            await _issue(self, "grad_reduce", unit.name, [norms])

    async def sum_scalar(self, purpose: str, name: str) -> None:
        if self.task.tensor_split is not None:
            await _issue(self, purpose, name, [TensorCollective("all_reduce", "total", 1, torch.float32)])


def _list_collectives(job: Job, segment: SegmentPass) -> list[SegmentCollectives]:
    """Return the tensor-parallel collectives to simulate for ``segment``, a part of an FSDP unit's computation.

    The list normally has one item, which holds the forward and backward collectives. In a pipeline, ``segment`` can
    span several layers, and each layer gets an item. The list is empty without tensor parallelism.
    """
    if job.task.tensor_split is None or segment.stretch is None:
        return []
    covered = [segment.stretch] if job.stage is None else job.stage.segments[segment.stretch]
    return [job.task.tensor_split.segments[index] for index in covered]


async def _repeat_elementwise(worker: Worker, job: Job, purpose: str, segment: SegmentPass, elements: float) -> None:
    """Simulate the time of elementwise work that tensor parallelism replicates on every rank, such as a norm layer.

    ``elements`` is the number of activations. The work is logged as ``purpose`` under the FSDP unit of ``segment``.
    """
    if elements:
        nbytes = elements * getattr(torch, job.computes_in).itemsize
        await worker.labelled(purpose, segment.unit.name).compute(
            elements, "replicated norms", memory_bytes=nbytes, work="elementwise"
        )


async def _issue(job: Job, purpose: str, unit: str, collectives: Iterable[TensorCollective]) -> None:
    assert job.task.tensor_split is not None
    size = job.task.tensor_split.size
    for op, part, numel, own_dtype in collectives:
        dtype: torch.dtype = own_dtype or getattr(torch, job.computes_in)
        # All ranks of a group send the same shapes, so rank 0 represents all of them.
        axis = Axis.from_rank(
            "tensor", size, 0, cached_label(purpose, f"{unit}:{part}", "packed", expert_collectives.CODEC_NAMES[dtype])
        )
        x = torch.empty(numel // size if op == "all_gather" else numel, dtype=dtype, device="meta")
        if op == "all_gather":
            await axis.all_gather(x, -1)
        elif op == "reduce_scatter":
            await axis.reduce_scatter(x, -1)
        else:
            await axis.sum(x)
