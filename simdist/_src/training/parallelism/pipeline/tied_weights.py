"""Synchronization of trained parameters that several pipeline stages use, such as tied embeddings.

The first stage that uses such a parameter stores and updates it. Once per step it sends its shard to each other user,
which returns the matching shard of its gradient. That is as many bytes as an all-reduce between the two stages, but
the copies cannot drift apart under lossy codecs, local updates or asynchronous stages.
"""

from __future__ import annotations

import torch

from simdist._src.models.workload import ParamSpec
from simdist._src.training.parallelism.layout import Values
from simdist._src.training.parallelism.pipeline.stage_task import StageTask
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.worker.program import Worker

TIED_SYNC = "tied_sync"


async def lend_weights(worker: Worker, stage: StageTask, local: Values) -> None:
    """Send this worker's shards of the stage's tied parameters to the later stages that use them."""
    for param, user in stage.lent:
        sender = worker.across_stages().labelled(TIED_SYNC, param.name, "params")
        await sender.send(user, local[param.name], tag=TIED_SYNC, wait=False, queued=True)


async def borrow_weights(worker: Worker, stage: StageTask) -> Values:
    """Receive and all-gather the tied parameters that earlier stages store."""
    full = {}
    shards = worker.mesh.shards.size
    for param, owner in stage.borrowed.items():
        shard = (await worker.across_stages().receive(owner, tag=TIED_SYNC)).tensor
        gathered = await worker.labelled("param_gather", param.name, "params").mesh.shards.all_gather(
            shard.flatten(), -1
        )
        full[param.name] = _lay_out(param, shards).whole(gathered.unflatten(-1, (shards, -1)))
    return full


async def exchange_gradients(worker: Worker, stage: StageTask, gradients: Values) -> None:
    """Move the full gradients of borrowed parameters out of ``gradients``, and add those of lent ones to it."""
    shards = worker.mesh.shards
    for param, owner in stage.borrowed.items():
        flat = _lay_out(param, shards.size).chunks(gradients.pop(param.name), shards.size).flatten()
        shard = await worker.labelled("grad_reduce", param.name, "grads").mesh.shards.reduce_scatter(
            flat, -1, mean=True
        )
        sender = worker.across_stages().labelled(TIED_SYNC, param.name, "grads")
        await sender.send(owner, shard, tag=TIED_SYNC, wait=False, queued=True)
    for param, user in stage.lent:
        shard = (await worker.across_stages().receive(user, tag=TIED_SYNC)).tensor
        piece = _lay_out(param, shards.size)
        chunks = piece.chunks(gradients[param.name], shards.size).clone()
        # The reduce-scatter that follows divides by the number of shards, and the received shard is already a mean.
        torch.select(chunks, 0, shards.index or 0).add_(shard, alpha=shards.size)
        gradients[param.name] = piece.whole(chunks)


def _lay_out(param: ParamSpec, shards: int) -> Piece:
    return Piece(param.name, param.shape, -(-param.shape[0] // shards), synced=True)
