"""Collectives between replicas that leave out the all-zero padding of a stack of same-shape matrices.

A stack is padded so that every owner (a worker that processes whole matrices) holds equally many. With many owners, the
padding can be several times larger than the real matrices. Sending it is cheap within a replica, but not on the links
between replicas. With ``mesh.send_padding``, these functions send the padding too.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from simdist.linalg.zero_padding import pad_batch
from simdist.optimizers.stack import Stack
from simdist.program import Worker, together
from simdist.program.transfer_labels import Wire


def count_sent_matrices(stack: Stack, worker: Worker) -> int:
    """Return how many of the matrices in ``stack`` are included in a collective between data-parallel replicas.

    For 3 matrices that are padded with zeros to a batch of 4, this is 3, or 4 if ``mesh.send_padding`` is set.
    """
    return stack.count if worker.mesh.replicas.label.options.sends_padding else len(stack.names)


async def average_matrices(
    stack: Stack, x: Tensor, worker: Worker, part: str, wire: Wire | None = None, dim: int = -3
) -> Tensor:
    """Average the batch of matrices ``x`` over replicas. ``dim`` is the batch dimension.

    All-zero matrices that pad the batch are sent only if the setting ``mesh.send_padding`` is on. ``part`` is the
    all-reduce's name in the communication log. ``wire`` selects how the data is encoded.
    """
    sent = x.narrow(dim, 0, count_sent_matrices(stack, worker))
    return pad_batch(await worker.mesh.replicas.mean(sent, part=part, wire=wire), dim, stack.count)


async def average_products(
    stack: Stack, multiply: Callable[..., Tensor], operands: tuple[Tensor, ...], worker: Worker, part: str
) -> Tensor:
    """Return the mean over replicas of the batched matmul ``multiply(*operands)``, computed lazily to save memory.

    All-zero matrices that pad the batch are sent only if the setting ``mesh.send_padding`` is on. ``part`` is the
    all-reduce's name in the communication log.
    """
    count = count_sent_matrices(stack, worker)
    products = worker.ops.lazily(lambda *own: multiply(*own).narrow(-3, 0, count), *operands)
    return pad_batch(await worker.mesh.replicas.mean(products, part=part), -3, stack.count)


async def gather_from_replicas(
    owned: Tensor, count: int, worker: Worker, part: str, wire: Wire | None = None
) -> Tensor:
    """All-gather the k matrices that each replica has in ``owned``, and return ``[..., replicas * k, rows, cols]``.

    The matrices from index ``count`` on are zero padding, which is returned but costs no bytes. ``part`` names the
    transfer in the logs, and ``wire`` selects its encoding.
    """
    replicas = worker.mesh.replicas
    each = owned.shape[-3]
    if count == each * replicas.size:
        whole: Tensor = await replicas.all_gather(owned, dim=-3, part=part, wire=wire)
        return whole
    sizes = [min(each, count - first) for first in range(0, count, each)]  # an all-gather would need equal sizes
    parts = await together(
        *(replicas.broadcast(owned.narrow(-3, 0, size), root, part=part, wire=wire) for root, size in enumerate(sizes))
    )
    return pad_batch(torch.cat(parts, -3), -3, each * replicas.size)
