"""All-gather, all-to-all and all-reduce of codec-encoded tensors.

Bytes sent per worker, for n ranks (``members`` in shapes), s bytes per encoded message and ring(n) = (n - 1) / n:

- :func:`gathered`: all-gather of every payload, ``(n - 1) s``;
- :func:`dealt`: all-to-all that sends slice i of every rank to rank i, ``ring(n) s``, where s covers all slices;
- :func:`summed`: for linear codecs, an all-reduce, ``2 ring(n) s``, or a reduce-scatter, ``ring(n) s``;
- :func:`returned`: all-gather of unencoded slices, ``ring(n)`` times the size of the full tensor;
- :func:`exact_mean`: whichever of these fits the codec's reduction, without rounding the sum;
- :func:`two_shot`: all-to-all, then an all-gather of the slice means in the same codec, ``2 ring(n) s``.

Two replicas with ``mesh.one_hop`` all-gather their payloads in place of the last three, which sends ``s``.

All except :func:`returned` also return this worker's own message after encoding and decoding, which error feedback
needs. For codecs whose size depends on the data, see :mod:`simdist._src.worker.exchange.variable_length`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.base.compute_types import CodingCost
from simdist._src.worker.codecs import (
    Codec,
    Messages,
    Noise,
    Payload,
    VariableLengthCodec,
    decoding,
    encoding,
    from_bytes,
    native,
    payload_bytes,
    to_bytes,
)
from simdist._src.worker.codecs.variable_length import SIZE_DTYPE
from simdist._src.worker.counting.counter import call_uncounted, is_counting
from simdist._src.worker.exchange.channel import Channel
from simdist._src.worker.exchange.codec_rng import receiver_noise, sender_noise
from simdist._src.worker.exchange.costs import adding, coded, encoded
from simdist._src.worker.exchange.variable_length import gather_payloads, scatter_payloads
from simdist._src.worker.program import Axis


async def gathered(
    codec: Codec, x: Tensor, channel: Channel, part: str = "", *, summed: bool = True
) -> tuple[Tensor, Tensor]:
    """Encode ``x``, all-gather the payloads and decode them.

    Args:
        part: label under which the bytes are logged; messages with different labels get independent codec noise.
        summed: whether the caller sums the messages, which a real implementation would fuse with decoding.

    Returns:
        The decoded messages of all ranks, ``[..., ranks, length]``, and this worker's own, ``[..., length]``.
    """
    length = x.shape[-1]
    payload = _encode(codec, x, channel, part)
    if isinstance(codec, VariableLengthCodec):
        own = _decode(codec, payload, x, partial(sender_noise, codec, channel, part))
        arrived = await gather_payloads(channel.axis, codec, payload, length, x.dtype, summed=summed, part=part)
        return _decode(codec, arrived, x, partial(receiver_noise, codec, channel, what=part)), own
    sent = to_bytes(payload)
    message = Messages(length, x.dtype, sent.shape[-1])
    axis = coded(channel.axis, codec, message, replace(message, count=channel.axis.size, summed=summed))
    data = await axis.all_gather(sent.unsqueeze(-2), -2, part=part, wire="packed")
    whole = _decode(codec, from_bytes(data, payload), x, partial(receiver_noise, codec, channel, what=part))
    # Selecting is faster than decoding again. A copy lets the caller free the other ranks' messages.
    return whole, _select_own(whole, channel).clone(memory_format=torch.contiguous_format)


def _encode(codec: Codec, x: Tensor, channel: Channel, part: str = "", slices: bool = False) -> Payload:
    # The collective is charged for encoding and decoding. A count has no messages that give a variable size.
    if isinstance(codec, VariableLengthCodec) and is_counting():
        shape = (*x.shape[:-1], 1)
        return call_uncounted(lambda: (x.new_ones(shape, dtype=torch.uint8), x.new_ones(shape, dtype=SIZE_DTYPE)), [x])
    return call_uncounted(lambda: codec.to_wire(x, sender_noise(codec, channel, part), slices), [x])


def _decode(codec: Codec, payload: Payload, like: Tensor, noise: Callable[[], Noise]) -> Tensor:
    if isinstance(codec, VariableLengthCodec) and is_counting():
        return call_uncounted(lambda: like.new_ones(*payload[0].shape[:-1], like.shape[-1]), payload)
    return call_uncounted(lambda: codec.from_wire(payload, like.shape[-1], like.dtype, noise()), payload)


def _select_own(messages: Tensor, channel: Channel) -> Tensor:
    """Return this rank's entry of ``[..., ranks, length]``."""
    if not getattr(channel, "batched_channels", ()):
        own: Tensor = channel.axis.share(messages, -2)
        return own.squeeze(-2)
    # The dimensions of stacked workers must come first.
    share: Tensor = channel.axis.share(messages.movedim(0, -3), -2)
    return share.movedim(-3, 0).squeeze(-2)


async def dealt(codec: Codec, x: Tensor, channel: Channel, whole: bool = False) -> tuple[Tensor, Tensor]:
    """Encode one slice per rank, exchange the slices with an all-to-all and decode them.

    Args:
        x: this worker's slices, ``[..., ranks, length]``.
        whole: encode the slices as parts of one message (:meth:`simdist.codecs.Codec.encode_slices`) rather than as
            separate messages.

    Returns:
        The slices received from all ranks, ``[..., ranks, length]``, and this worker's own decoded slices.
    """
    length = x.shape[-1]
    payload = _encode(codec, x, channel, slices=whole)
    own = _decode(codec, payload, x, partial(sender_noise, codec, channel))
    noise = partial(receiver_noise, codec, channel, slices=x.shape[-2])
    if isinstance(codec, VariableLengthCodec):
        arrived = await scatter_payloads(channel.axis, codec, payload, length, x.dtype, summed=True)
        return _decode(codec, arrived, x, noise), own
    sent = to_bytes(payload)
    slices = Messages(length, x.dtype, sent.shape[-1], count=x.shape[-2])
    axis = coded(channel.axis, codec, slices, replace(slices, summed=True))
    data = await axis.all_to_all(sent, split_dim=-2, concat_dim=-2, wire="packed")
    return _decode(codec, from_bytes(data, payload), x, noise), own


async def summed(codec: Codec, x: Tensor, channel: Channel, exact: bool = False) -> tuple[Tensor, Tensor]:
    """Average ``x`` over the ranks with a linear codec, whose payloads can be summed without decoding.

    Sums accumulate in the codec's ``sum_dtype``. If that is the dtype being sent, this is a plain all-reduce or
    reduce-scatter. Otherwise each slice is sent to one rank, summed there and gathered back, for the same number of
    bytes.

    Args:
        exact: return the means in the run's dtype, which costs more bytes if the codec's dtype is narrower.

    Returns:
        The mean, ``[..., length]``, and this worker's own decoded message (all its slices if the channel scatters).
    """
    length, members = x.shape[-1], channel.axis.size
    payload = _encode(codec, x, channel)
    own = _decode(codec, payload, x, partial(sender_noise, codec, channel))
    sum_dtype = x.dtype if exact else codec.sum_dtype(x.dtype)
    size = payload_bytes(payload, payload[0].shape[:-1].numel())
    sent = Messages(length, x.dtype, size, count=members if channel.scatter else 1)
    encode, decode = encoding(codec, sent), decoding(codec, replace(sent, count=1))
    parts = []
    coding = encode, decode
    for index, tensor in enumerate(payload):
        # Charge encoding to the first tensor of the payload and decoding to the last.
        encode, decode = coding[0] if index == 0 else None, coding[1] if index == len(payload) - 1 else None
        count = tensor.shape[-1]
        if tensor.dtype == sum_dtype:
            axis = encoded(channel.axis, codec.label, encode, decode)
            if channel.scatter:
                parts.append((await axis.reduce_scatter(tensor, -2, mean=True, wire="packed")).squeeze(-2))
            else:
                parts.append(await axis.mean(tensor, wire="packed"))
            continue
        if channel.axis.one_hop and not channel.scatter:
            sum_cost = adding(members, count, sum_dtype, tensor.dtype)
            receive_cost = sum_cost if decode is None or codec.pointwise else sum_cost + decode
            axis = encoded(channel.axis, codec.label, encode, receive_cost)
            mean = average((await axis.all_gather(tensor.unsqueeze(-2), -2, wire="packed")).to(sum_dtype))
            parts.append(mean if exact else mean.to(tensor.dtype))
            continue
        slices = tensor if channel.scatter else cut(tensor, members)
        # The dtype cast is fused with the sum; any other decoding happens at the end.
        remaining_decode = None if codec.pointwise else decode
        sum_cost = adding(members, slices.shape[-1], sum_dtype, tensor.dtype)
        receive_cost = sum_cost + remaining_decode if channel.scatter and remaining_decode is not None else sum_cost
        axis = encoded(channel.axis, codec.label, encode, receive_cost)
        arrived = await axis.all_to_all(slices, split_dim=-2, concat_dim=-2, wire="packed")
        mean = average(arrived.to(sum_dtype))
        if channel.scatter:
            parts.append(mean)
        elif exact:
            parts.append(await returned(mean, count, channel, remaining_decode))
        else:
            # A mean lies within the range of its inputs, so this cast cannot saturate.
            axis = encoded(channel.axis, codec.label, adding(1, mean.shape[-1], tensor.dtype, sum_dtype), decode)
            means = await axis.all_gather(mean.to(tensor.dtype).unsqueeze(-2), -2, part="sum", wire="packed")
            parts.append(uncut(means, count))
    return _decode(codec, tuple(parts), x, partial(receiver_noise, codec, channel)), own


async def returned(slice_mean: Tensor, length: int, channel: Channel, decode: CodingCost | None = None) -> Tensor:
    """All-gather each rank's slice of the mean, uncompressed, into the full tensor ``[..., length]``.

    Args:
        decode: cost of any decoding that remains after the all-gather.
    """
    axis = encoded(channel.axis, native(slice_mean.dtype), decode=decode)
    return uncut(await axis.all_gather(slice_mean.unsqueeze(-2), -2, part="sum", wire="packed"), length)


async def exact_mean(codec: Codec, x: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
    """Average ``x`` over the ranks, compressing each rank's message with ``codec`` but not the resulting mean.

    Returns the mean and this worker's own decoded message. Rounding the mean would permanently separate an estimate
    that accumulates such means (as in EF21) from the mean of the ranks' own estimates.
    """
    if codec.reduction == "sum":
        return await summed(codec, x, channel, exact=True)
    if channel.scatter:
        messages, own = await dealt(codec, x, channel)
        return average(messages), own
    if codec.reduction == "gather" or channel.axis.one_hop:
        messages, own = await gathered(codec, x, channel)
        return average(messages), own
    length = x.shape[-1]
    messages, sent = await dealt(codec, cut(x, channel.axis.size), channel, whole=True)
    slice_mean = clean_slice(average(messages), length, channel)
    return await returned(slice_mean, length, channel), uncut(sent, length)


async def two_shot(codec: Codec, x: Tensor, error: Tensor, channel: Channel) -> tuple[Tensor, Tensor, Tensor]:
    """Average ``x`` with a two-shot all-reduce (all-to-all, then all-gather), compressed in both directions.

    Each rank averages one slice, encodes that mean as a separate message and keeps the compression error as a residual,
    as in 1-bit Adam (arXiv 2102.02888).

    Args:
        error: residual of the slice that this worker averages, ``[..., ceil(length / ranks)]``.

    Returns:
        The decoded mean and this worker's own decoded message, both ``[..., length]``, and the new residual.
    """
    if channel.axis.one_hop:
        messages, own = await gathered(codec, x, channel)
        return average(messages), own, error
    length = x.shape[-1]
    messages, own = await dealt(codec, cut(x, channel.axis.size), channel, whole=True)
    mean = clean_slice(average(messages), length, channel) + error
    whole, own_mean = await gathered(codec, mean, channel, "sum", summed=False)
    return uncut(whole, length), uncut(own, length), clean_slice(mean - own_mean, length, channel)


def cut(x: Tensor, members: int) -> Tensor:
    """Split messages ``[..., length]`` into zero-padded slices ``[..., ranks, ceil(length / ranks)]``."""
    slices: Tensor = pad(x, (0, -x.shape[-1] % members)).unflatten(-1, (members, -1))
    return slices


def uncut(slices: Tensor, length: int) -> Tensor:
    """Concatenate slices and strip the padding; the inverse of :func:`cut`."""
    return slices.flatten(-2).narrow(-1, 0, length)


def clean_slice(x: Tensor, length: int, channel: Channel) -> Tensor:
    """Zero the padding elements in ``x``, this rank's slice of a message of ``length`` elements."""
    if channel.real is None and length % channel.axis.size == 0:
        return x
    real = channel.worker.ops.alike(x.new_ones(length, dtype=torch.bool)) if channel.real is None else channel.real
    local_mask = channel.axis.share(cut(real, channel.axis.size), -2).squeeze(-2)
    return torch.where(local_mask, x, 0)


def total(messages: Tensor) -> Tensor:
    """Sum ``[..., ranks, length]`` over the ranks, sequentially in rank order.

    ``Tensor.sum`` is avoided because its summation order can depend on the leading dimensions.
    """
    if messages.is_meta:  # order is irrelevant without values, and there can be thousands of ranks
        return messages.sum(-2, dtype=messages.dtype)
    result = messages.select(-2, 0)
    for member in range(1, messages.shape[-2]):
        result = result + messages.select(-2, member)
    return result


def average(messages: Tensor) -> Tensor:
    """Average ``[..., ranks, length]`` over the ranks, summing in rank order."""
    return total(messages) / messages.shape[-2]


def senders_mean(messages: Tensor) -> Tensor:
    """Average each element of ``[..., ranks, length]`` over the ranks that sent a nonzero value (0 if none)."""
    return total(messages) / (messages != 0).sum(-2).clamp(min=1)


def as_it_is(axis: Axis, dtype: torch.dtype) -> Axis:
    """Return a copy of ``axis`` whose collectives are logged as uncompressed ``dtype``, with no coding cost."""
    return encoded(axis, native(dtype))
