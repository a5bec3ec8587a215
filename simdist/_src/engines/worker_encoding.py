"""Collectives in a ``wire`` codec that each worker encodes itself, as real process groups require.

The messages and their noise are those of :class:`simdist._src.engines.payload_encoding.RequestCodec`, so the results
equal an engine's.
"""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.engines.collective_ops import make_idle_output, pairwise_sum
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.worker.codecs import Payload, VariableLengthCodec, from_bytes, to_bytes
from simdist._src.worker.exchange.variable_length import broadcast_payload, gather_payloads, scatter_payloads
from simdist._src.worker.program import Axis
from simdist._src.worker.program.requests import AllGather, AllToAll, Broadcast, Reduce, ReduceScatter


async def run_encoded(coder: RequestCodec) -> Tensor:
    """Encode the input of ``coder.request``, exchange the payloads and return this rank's result."""
    request = coder.request
    codec = coder.codec
    axis = request.axis
    assert codec is not None
    assert isinstance(axis, Axis)
    assert axis.index is not None
    x: Tensor = request.tensor
    own = GroupRanks([axis.index])
    if isinstance(request, Reduce) and codec.reduction == "sum" and not codec.pointwise:
        reduce = axis.mean if request.mean else axis.sum
        total = tuple([await reduce(part, wire="packed") for part in coder.encode(x, own)])
        return coder.decode(total, x.shape, x.dtype, own)
    # A native all-reduce would round after each addition, so casts also take two shots.
    has_two_shots = isinstance(request, Reduce) and codec.reduction != "gather" and not coder.takes_one_hop
    is_sliced = has_two_shots or isinstance(request, (ReduceScatter, AllToAll))
    messages = coder.slices(x, 0) if is_sliced else x
    shape = messages.shape[int(is_sliced) :]
    payload = await _exchange(coder, axis, coder.encode(messages, own, int(is_sliced)), shape, is_sliced)
    if isinstance(request, Broadcast):
        return coder.decode(payload, shape, x.dtype, GroupRanks([request.root]))
    result = combine_messages(coder, payload, shape, axis.index if is_sliced else None)
    if not has_two_shots:
        return coder.finalize_sum(result, 0) if coder.takes_one_hop else result
    payload = await _exchange(coder, axis, codec.to_wire(result, coder._noise(own, "/sum")), shape, False)
    owners = GroupRanks(range(axis.size), 1, 0)
    return coder._reassemble(codec.from_wire(payload, len(result), x.dtype, coder._noise(owners, "/sum")), x.shape, 0)


async def _exchange(coder: RequestCodec, axis: Axis, payload: Payload, shape: torch.Size, is_sliced: bool) -> Payload:
    """Return the payloads that this rank receives, with a leading dimension of senders unless there is a root."""
    request = coder.request
    if isinstance(coder.codec, VariableLengthCodec):
        arguments = axis, coder.codec, payload, shape.numel(), request.tensor.dtype
        if isinstance(request, Broadcast):
            return await broadcast_payload(*arguments, request.root)
        return await (scatter_payloads if is_sliced else gather_payloads)(*arguments, summed=False)
    flat = tuple(part.reshape(coder.receivers if is_sliced else 1, -1) for part in payload)
    if isinstance(request, Broadcast):
        data = await axis.broadcast(to_bytes(flat), request.root, wire="packed")
    elif is_sliced:
        data = await axis.all_to_all(to_bytes(flat), split_dim=-2, concat_dim=-2, wire="packed")
    else:
        data = await axis.all_gather(to_bytes(flat), -2, wire="packed")
    senders = () if isinstance(request, Broadcast) else (coder.senders,)
    parts = zip(from_bytes(data, flat), payload, strict=True)
    return tuple(part.reshape((*senders, *like.shape[int(is_sliced) :])) for part, like in parts)


def combine_messages(coder: RequestCodec, payload: Payload, shape: torch.Size, slice_of: int | None) -> Tensor:
    """Decode one message of the given ``shape`` from each rank, and concatenate or reduce them."""
    request = coder.request
    dtype = request.tensor.dtype
    if slice_of is not None and slice_of >= coder.receivers:
        return make_idle_output(request)
    values = [
        coder.decode(message, shape, dtype, GroupRanks([source]), slice_of)
        for source, message in enumerate(zip(*payload, strict=True))
    ]
    if isinstance(request, (AllGather, AllToAll)):
        return torch.cat(values, request.dim if isinstance(request, AllGather) else request.concat_dim)
    assert isinstance(request, (Reduce, ReduceScatter))
    assert coder.codec is not None
    total: Tensor = pairwise_sum([x.to(coder.codec.sum_dtype(dtype)) for x in values]).to(dtype)
    return total / len(values) if request.mean else total
