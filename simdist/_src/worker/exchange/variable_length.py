"""Collectives on payloads whose size depends on the data.

NCCL's all-gather needs buffers of equal size. Like ``torch.distributed.all_gather_object`` and the GRACE library, the
ranks therefore exchange their sizes first, and then their payloads padded to the largest in the process group. Both
collectives are logged under the same tensor, the first with the codec ``sizes``.

Total bytes sent by n ranks, if the largest message has s bytes:

- :func:`gather_payloads`: ``n (n - 1) (4 + s)``;
- :func:`scatter_payloads`: ``n (n - 1) (4 n + s)``, since every rank needs all n² sizes to find the largest;
- :func:`broadcast_payload`: ``(n - 1) (4 + s)``.

Payloads are the ``(data, sizes)`` of a :class:`simdist.codecs.VariableLengthCodec`, for messages of ``length`` elements
of ``dtype``. Encoding and decoding are charged to the second collective, for the padded size.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.errors import ProgramError
from simdist._src.worker.codecs import Codec, Messages, Payload
from simdist._src.worker.exchange.costs import coded, encoded
from simdist._src.worker.program import Axis

#: The ledger's ``codec`` for an exchange of sizes.
SIZES = "sizes"


async def gather_payloads(
    axis: Axis, codec: Codec, payload: Payload, length: int, dtype: torch.dtype, *, summed: bool, part: str = ""
) -> Payload:
    """All-gather one encoded message per rank, and return the payload of all of them, ``[..., ranks, size]``.

    Args:
        summed: whether the caller sums the messages, which a real implementation would fuse with decoding.
        part: suffix of the tensor name under which the bytes are logged.
    """
    data, size = payload
    sizes = await encoded(axis, SIZES).all_gather(size.unsqueeze(-2), -2, part=part, wire="packed")
    data = _pad_to_largest(data, sizes, axis, codec)
    message = Messages(length, dtype, data.shape[-1])
    axis = coded(axis, codec, message, replace(message, count=axis.size, summed=summed))
    return await axis.all_gather(data.unsqueeze(-2), -2, part=part, wire="packed"), sizes


async def scatter_payloads(
    axis: Axis, codec: Codec, payload: Payload, length: int, dtype: torch.dtype, *, summed: bool
) -> Payload:
    """Send message i of ``[..., ranks, size]`` to rank i with an all-to-all, and return the payload received."""
    data, own_sizes = payload
    own_sizes = pad(own_sizes, (0, 0, 0, axis.size - own_sizes.shape[-2]))  # a rank that owns nothing gets no message
    sizes = await encoded(axis, SIZES).all_gather(own_sizes.mT, -2, wire="packed")  # [..., sender, receiver]
    data = _pad_to_largest(data, sizes, axis, codec)
    messages = Messages(length, dtype, data.shape[-1], count=axis.size)
    on_wire = coded(axis, codec, messages, replace(messages, summed=summed))
    return await on_wire.all_to_all(data, split_dim=-2, concat_dim=-2, wire="packed"), axis.share(sizes, -1)


async def broadcast_payload(
    axis: Axis, codec: Codec, payload: Payload, length: int, dtype: torch.dtype, root: int
) -> Payload:
    """Return the payload of rank ``root`` on every rank."""
    data, own_size = payload
    size = await encoded(axis, SIZES).broadcast(own_size, root, wire="packed")
    data = _pad_to_largest(data, size, axis, codec)  # On the other ranks, this only shapes the receive buffer.
    return await coded(axis, codec, Messages(length, dtype, data.shape[-1])).broadcast(data, root, wire="packed"), size


def _pad_to_largest(data: Tensor, sizes: Tensor, axis: Axis, codec: Codec) -> Tensor:
    if data.is_meta:  # A plan assumes the same size on all ranks.
        return data
    if axis.index is None:
        raise ProgramError(
            f"got codec {codec.label!r}, whose size depends on the data, on stacked workers; expected "
            "engine.lockstep: false"
        )
    padded: Tensor = pad(data, (0, int(sizes.max()) - data.shape[-1]))
    return padded
