"""A model's buffers between workers: DDP sends the first one's to all before forward, FSDP2 leaves them alone."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from simdist.program import Worker

Buffers = dict[str, Tensor]


async def synchronised(changing: Buffers, constant: Mapping[str, Tensor], worker: Worker) -> Buffers:
    """Return the buffers that training changes as a forward pass finds them.

    Without shards (DDP) those of the first replica; all buffers there are travel for it, also those that never change,
    as one message a number format (``DistributedDataParallel(broadcast_buffers=True)``, its default). With shards each
    worker's own.

    Args:
        changing: this worker's, ``[..., *shape]``.
        constant: the others, without leading worker axes.
    """
    mesh = worker.mesh
    if mesh.shards.size > 1 or mesh.replicas.size == 1:
        return changing
    found = dict(changing)
    # leading worker axes: none, or those of a cohort
    lead = worker.ops.alike(torch.zeros(())).ndim
    everything = {**changing, **{name: worker.ops.alike(x) for name, x in constant.items()}}
    for dtype in dict.fromkeys(x.dtype for x in everything.values()):
        name_of = str(dtype).removeprefix("torch.")
        here = {name: x for name, x in everything.items() if x.dtype == dtype}
        axes = torch.broadcast_shapes(*(x.shape[:lead] for x in here.values()))
        flat = torch.cat([x.expand((*axes, *x.shape[lead:])).reshape(*axes, -1) for x in here.values()], -1)
        sending = worker.labelled("buffer_sync", name_of, "packed", name_of)
        arrived = await sending.mesh.replicas.broadcast(flat, 0)
        parts = arrived.split([x.shape[lead:].numel() for x in here.values()], -1)
        for (name, x), part in zip(here.items(), parts, strict=True):
            if name in changing:
                found[name] = part.reshape((*part.shape[:-1], *x.shape[lead:]))
    return found
