"""How encoded gradients of all members come together: gathered, dealt out in slices, or summed as they are.

Bytes sent per worker, n members, s bytes of one encoded message, ring(n) = (n - 1) / n:

- :func:`gathered`: every payload to everybody, ``(n - 1) s``;
- :func:`dealt`: slice i of every member to member i, ``ring(n) s`` for s bytes of all slices;
- :func:`summed`: payloads of linear codecs, an all-reduce ``2 ring(n) s`` or a reduce-scatter ``ring(n) s``;
- :func:`returned`: slices back to everybody as plain numbers, ``ring(n)`` of the whole;
- :func:`exact_mean`: what a codec's way of summing takes of these, without rounding sums;
- :func:`two_shot`: dealt, and the owners' means gathered in the same codec, ``2 ring(n) s``.

All but :func:`returned` say what became of this worker's own message as well: what error feedback compares with.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist.codecs import Codec, Messages, decoding, encoding, from_bytes, native, payload_bytes, to_bytes
from simdist.compute_types import CodingCost
from simdist.exchange.channel import Channel
from simdist.exchange.codec_rng import receiver_noise, sender_noise
from simdist.exchange.costs import adding, coded, encoded
from simdist.program import Axis


async def gathered(
    codec: Codec, x: Tensor, channel: Channel, part: str = "", *, summed: bool = True
) -> tuple[Tensor, Tensor]:
    """Return all members' decoded messages ``[..., members, length]`` and this worker's own ``[..., length]``.

    Args:
        part: of the exchange, for the ledger, and to tell its noise from that of the others.
        summed: whether the caller adds them up, which an implementation does as it decodes them.
    """
    length = x.shape[-1]
    payload = codec.to_wire(x, sender_noise(codec, channel, part))
    own = codec.from_wire(payload, length, x.dtype, sender_noise(codec, channel, part))
    sent = to_bytes(payload)
    message = Messages(length, x.dtype, sent.shape[-1])
    axis = coded(channel.axis, codec, message, replace(message, count=channel.axis.size, summed=summed))
    data = await axis.all_gather(sent.unsqueeze(-2), -2, part=part, wire="packed")
    whole = codec.from_wire(from_bytes(data, payload), length, x.dtype, receiver_noise(codec, channel, what=part))
    return whole, own


async def dealt(codec: Codec, x: Tensor, channel: Channel, whole: bool = False) -> tuple[Tensor, Tensor]:
    """Return the members' decoded slices for this member ``[..., members, length]``, and this worker's own slices.

    Args:
        x: this worker's slices ``[..., members, length]``, each a message.
        whole: they are one message, cut (:meth:`simdist.codecs.Codec.encode_slices`).
    """
    length = x.shape[-1]
    payload = codec.to_wire(x, sender_noise(codec, channel), slices=whole)
    own = codec.from_wire(payload, length, x.dtype, sender_noise(codec, channel))
    sent = to_bytes(payload)
    slices = Messages(length, x.dtype, sent.shape[-1], count=x.shape[-2])
    axis = coded(channel.axis, codec, slices, replace(slices, summed=True))
    data = await axis.all_to_all(sent, split_dim=-2, concat_dim=-2, wire="packed")
    noise = receiver_noise(codec, channel, slices=x.shape[-2])
    return codec.from_wire(from_bytes(data, payload), length, x.dtype, noise), own


async def summed(codec: Codec, x: Tensor, channel: Channel, exact: bool = False) -> tuple[Tensor, Tensor]:
    """Return the mean message of a linear codec ``[..., length]`` and this worker's own (scattered: its slices).

    Numbers are added in the codec's ``sum_dtype``. Where that is the format that travels, as they go; else slices go to
    owners, who add, and come back: the same bytes.

    Args:
        exact: means come back in the run's number format (with more bytes if the codec's is coarser).
    """
    length, members = x.shape[-1], channel.axis.size
    payload = codec.to_wire(x, sender_noise(codec, channel))
    own = codec.from_wire(payload, length, x.dtype, sender_noise(codec, channel))
    wide = x.dtype if exact else codec.sum_dtype(x.dtype)
    size = payload_bytes(payload, payload[0].shape[:-1].numel())
    sent = Messages(length, x.dtype, size, count=members if channel.scatter else 1)
    encode, decode = encoding(codec, sent), decoding(codec, replace(sent, count=1))
    parts = []
    coding = encode, decode
    for place, numbers in enumerate(payload):
        # all tensors are made at once, and undone when the last has arrived
        encode, decode = coding[0] if place == 0 else None, coding[1] if place == len(payload) - 1 else None
        count = numbers.shape[-1]
        if numbers.dtype == wide:
            axis = encoded(channel.axis, codec.label, encode, decode)
            if channel.scatter:
                parts.append((await axis.reduce_scatter(numbers, -2, mean=True, wire="packed")).squeeze(-2))
            else:
                parts.append(await axis.mean(numbers, wire="packed"))
            continue
        slices = numbers if channel.scatter else cut(numbers, members)
        # a number format is undone as numbers are added; what else a codec does is undone at the end
        rest = None if codec.pointwise else decode
        added = adding(members, slices.shape[-1], wide, numbers.dtype)
        here = added + rest if channel.scatter and rest is not None else added
        axis = encoded(channel.axis, codec.label, encode, here)
        arrived = await axis.all_to_all(slices, split_dim=-2, concat_dim=-2, wire="packed")
        mean = average(arrived.to(wide))
        if channel.scatter:
            parts.append(mean)
        elif exact:
            parts.append(await returned(mean, count, channel, rest))
        else:
            # a mean is within the range of what it is the mean of: no saturation
            axis = encoded(channel.axis, codec.label, adding(1, mean.shape[-1], numbers.dtype, wide), decode)
            back = await axis.all_gather(mean.to(numbers.dtype).unsqueeze(-2), -2, part="sum", wire="packed")
            parts.append(uncut(back, count))
    return codec.from_wire(tuple(parts), length, x.dtype, receiver_noise(codec, channel)), own


async def returned(slice_mean: Tensor, length: int, channel: Channel, decode: CodingCost | None = None) -> Tensor:
    """Return the whole ``[..., length]`` of every owner's slice ``[..., slice]``, in the run's number format.

    Args:
        decode: what is left to be done with it.
    """
    axis = encoded(channel.axis, native(slice_mean.dtype), decode=decode)
    return uncut(await axis.all_gather(slice_mean.unsqueeze(-2), -2, part="sum", wire="packed"), length)


async def exact_mean(codec: Codec, x: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
    """Return the mean of what becomes of all members' messages, and this worker's own: the codec's own way of summing.

    Sums that come back from owners do so in the run's number format: a second rounding would part an estimate that
    follows these means from the mean of the members' own estimates, for good.
    """
    if codec.reduction == "sum":
        return await summed(codec, x, channel, exact=True)
    if channel.scatter:
        messages, own = await dealt(codec, x, channel)
        return average(messages), own
    if codec.reduction == "gather":
        messages, own = await gathered(codec, x, channel)
        return average(messages), own
    length = x.shape[-1]
    messages, sent = await dealt(codec, cut(x, channel.axis.size), channel, whole=True)
    slice_mean = clean_slice(average(messages), length, channel)
    return await returned(slice_mean, length, channel), uncut(sent, length)


async def two_shot(codec: Codec, x: Tensor, error: Tensor, channel: Channel) -> tuple[Tensor, Tensor, Tensor]:
    """Return the mean as it arrives, this worker's own message, both ``[..., length]``, and the owner's new error.

    What the way back leaves out is kept by the slices' owners, whose slices are messages of their own, as 1-bit Adam
    does (arXiv 2102.02888).

    Args:
        error: what was left out of earlier means of this owner's slice, ``[..., ceil(length / members)]``.
    """
    length = x.shape[-1]
    messages, own = await dealt(codec, cut(x, channel.axis.size), channel, whole=True)
    mean = clean_slice(average(messages), length, channel) + error
    whole, back = await gathered(codec, mean, channel, "sum", summed=False)
    return uncut(whole, length), uncut(own, length), clean_slice(mean - back, length, channel)


def cut(x: Tensor, members: int) -> Tensor:
    """Cut messages ``[..., length]`` into slices ``[..., members, ceil(length / members)]``, zeros at the end."""
    slices: Tensor = pad(x, (0, -x.shape[-1] % members)).unflatten(-1, (members, -1))
    return slices


def uncut(slices: Tensor, length: int) -> Tensor:
    """Undo :func:`cut`."""
    return slices.flatten(-2).narrow(-1, 0, length)


def clean_slice(x: Tensor, length: int, channel: Channel) -> Tensor:
    """Return this owner's slice ``[..., slice]`` of a cut message, with zeros where nothing real was cut."""
    if channel.real is None and length % channel.axis.size == 0:
        return x
    real = channel.worker.ops.alike(x.new_ones(length, dtype=torch.bool)) if channel.real is None else channel.real
    mine = channel.axis.share(cut(real, channel.axis.size), -2).squeeze(-2)
    return torch.where(mine, x, 0)


def total(messages: Tensor) -> Tensor:
    """Return the sum over members of ``[..., members, length]``, added one by one in member order.

    Not by a kernel's own summation, whose order may depend on the shape in front.
    """
    if messages.is_meta:  # shapes have no order of additions, and members may be thousands
        return messages.sum(-2, dtype=messages.dtype)
    found = messages.select(-2, 0)
    for member in range(1, messages.shape[-2]):
        found = found + messages.select(-2, member)
    return found


def average(messages: Tensor) -> Tensor:
    """Return the mean over members of ``[..., members, length]``."""
    return total(messages) / messages.shape[-2]


def senders_mean(messages: Tensor) -> Tensor:
    """Return the mean of ``[..., members, length]`` over the members whose number is not zero; 0 where all are."""
    return total(messages) / (messages != 0).sum(-2).clamp(min=1)


def as_it_is(axis: Axis, dtype: torch.dtype) -> Axis:
    """Return the axis for payloads of kind ``packed`` that are tensors in the run's number format, not encoded."""
    return encoded(axis, native(dtype))
