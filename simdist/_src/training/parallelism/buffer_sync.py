"""Synchronization of model buffers: DDP broadcasts them from rank 0 before forward, and FSDP2 does not.

Schedules with a server send the buffers with their messages. Sent buffers keep their own dtype under any codec. Integer
buffers are not averaged, and under a robust aggregator the median replaces the mean.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker

Buffers = dict[str, Tensor]


async def synchronised(changing: Buffers, constant: Mapping[str, Tensor], worker: Worker) -> Buffers:
    """Return the mutable buffers to use in the next forward pass, broadcasting them first under DDP.

    Without sharding, all buffers are broadcast from replica 0 in one message per dtype, including constant ones. This
    matches the default ``DistributedDataParallel(broadcast_buffers=True)``. With sharding, each worker keeps its own.

    Args:
        changing: This worker's mutable buffers, such as batch norm statistics.
        constant: Buffers that training never changes, in their plain shapes even if workers are stacked.
    """
    mesh = worker.mesh
    if mesh.shards.size > 1 or mesh.replicas.size == 1:
        return changing
    synced = dict(changing)
    # Number of leading worker axes: zero, except in a cohort.
    lead = worker.ops.alike(torch.zeros(())).ndim
    all_buffers = {**changing, **{name: worker.ops.alike(x) for name, x in constant.items()}}
    for dtype in dict.fromkeys(x.dtype for x in all_buffers.values()):
        dtype_name = str(dtype).removeprefix("torch.")
        bucket = {name: x for name, x in all_buffers.items() if x.dtype == dtype}
        axes = torch.broadcast_shapes(*(x.shape[:lead] for x in bucket.values()))
        flat = torch.cat([x.expand((*axes, *x.shape[lead:])).reshape(*axes, -1) for x in bucket.values()], -1)
        sender = worker.labelled("buffer_sync", dtype_name, "packed", dtype_name)
        received = await sender.mesh.replicas.broadcast(flat, 0)
        parts = received.split([x.shape[lead:].numel() for x in bucket.values()], -1)
        for (name, x), part in zip(bucket.items(), parts, strict=True):
            if name in changing:
                synced[name] = part.reshape((*part.shape[:-1], *x.shape[lead:]))
    return synced


async def broadcast_modified_params(
    worker: Worker, pieces: tuple[Piece, ...], local: Values, before: Values, after: Values
) -> Values:
    """Return the ``local`` shards of ``pieces`` with worker 0's changes from the full ``before`` to ``after``."""
    shards = {}
    mesh = worker.mesh.measuring()
    for piece in pieces:
        current = await mesh.shards.broadcast(await mesh.replicas.broadcast(after[piece.name], 0), 0)
        rows = [
            piece.local(worker.mesh.shards.share(piece.chunks(x, mesh.shards.size), -2).squeeze(-2))
            for x in (before[piece.name], current)
        ]
        # Keep unchanged elements at full precision instead of taking their compute-dtype copies.
        shards[piece.name] = torch.where(rows[0] == rows[1], local[piece.name], rows[1].to(local[piece.name].dtype))
    return shards
