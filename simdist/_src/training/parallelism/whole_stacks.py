"""The values of FSDP's all-gathers and gradient reductions, from one collective for all parameters of a shape.

If every element is encoded on its own, these values do not depend on how the parameters are divided into messages. A
cohort of stacked workers therefore records the transfers of the FSDP units once, and then repeats that record. Its
number of operators does not grow with the number of units.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist._src.training.parallelism.layout import Layout, Values
from simdist._src.training.parallelism.precision import Precision
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.worker import Gradients, UsageHint

#: Parameters with equal shapes, shards and encodings. Their tensors are ``[replicas, shards, parameters, ...]``.
_Stack = Sequence[Piece]


class WholeStacks:
    """The parameters of ``layout``, all of which must be trained, in stacks.

    Attributes:
        records: The record of the passes over some micro-batches, by whatever else it depends on.
    """

    def __init__(self, layout: Layout, precision: Precision) -> None:
        stacks: dict[object, list[Piece]] = {}
        for piece in layout.moving:
            stacks.setdefault((piece.shape, piece.dim, piece.wire, piece.synced), []).append(piece)
        self._stacks = list(stacks.values())
        self._names = [piece.name for piece in layout.moving]
        self._shards = layout.mesh.shards
        self._precision = precision
        self._has_large = any(layout.is_large(tuple(stack)) for stack in self._stacks)
        self.records: dict[object, Any] = {}

    def suits(self, like: Tensor) -> bool:
        """Return whether stacks pay on the device of ``like``. On a CPU, large parameters are best taken one by one."""
        return not (like.is_cpu and self._has_large)

    async def gather(self, local: Values, worker: Worker) -> Values:
        """Return the full parameters in the compute dtype, given the shards ``local``."""
        sender = worker.labelled("param_gather", "", "params")
        full: Values = {}
        for values in await together(*(self._gather(stack, local, sender) for stack in self._stacks)):
            full |= values
        return {name: full[name] for name in self._names}

    async def _gather(self, stack: _Stack, local: Values, worker: Worker) -> Values:
        first = stack[0]
        # With the shards of a parameter adjacent in memory, joining them needs no copy.
        x = torch.stack([local[piece.name] for piece in stack], 1).transpose(1, 2)
        x = await worker.mesh.shards.all_gather(x, -len(first.shape), wire=first.wire)
        x = self._precision.computing(x.narrow(3, 0, first.shape[0])).movedim(3, 3 + first.dim)
        return _unbind(stack, x.movedim(2, 0).contiguous(), 0)

    async def reduce(self, gradients: Gradients, local: Values, worker: Worker) -> Values:
        """Return the shards of the mean ``gradients``, in the dtype of the parameters' shards ``local``."""
        sender = worker.labelled("grad_reduce", "", "grads")
        # The all-reduces come first, so that the same pass computes the gradients that each worker keeps.
        stacks = sorted(self._stacks, key=lambda stack: not stack[0].synced)
        packed = [gradients.packed(partial(self._pack, stack), _describe_use(stack[0], sender)) for stack in stacks]
        reduced: Values = {}
        for stack in stacks:
            first = stack[0]
            x = await sender.mesh.shards.reduce_scatter(packed.pop(0), -len(first.shape), mean=True, wire=first.wire)
            if first.synced:
                x = await sender.mesh.replicas.mean(x, wire=first.wire)
            reduced |= _unbind(stack, worker.ops.realize(x).to(local[first.name].dtype), 2)
        return reduced

    def _pack(self, stack: _Stack, gradients: Mapping[str, Tensor]) -> Tensor:
        """Return ``[..., parameters, padded rows, ...]``, with the sharded dimension first as in the shards."""
        first = stack[0]
        rank = len(first.shape)
        x = torch.stack([gradients[piece.name] for piece in stack], -rank - 1).movedim(first.dim - rank, -rank)
        if missing := self._shards * first.rows - first.shape[0]:
            x = torch.nn.functional.pad(x, (0, 0) * (rank - 1) + (0, missing))
        return x.to(self._precision.reduce or x.dtype)


def _describe_use(piece: Piece, worker: Worker) -> UsageHint:
    mesh = worker.mesh
    if mesh.shards.size > 1:
        return mesh.shards.reduce_scatter_request(None, -len(piece.shape), mean=True, wire=piece.wire)
    return mesh.replicas.mean_request(None, wire=piece.wire) if mesh.replicas.size > 1 and piece.synced else "own"


def _unbind(stack: _Stack, x: Tensor, dim: int) -> Values:
    return {piece.name: value for piece, value in zip(stack, x.unbind(dim), strict=True)}
