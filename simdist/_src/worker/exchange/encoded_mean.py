"""A stateless all-reduce in any codec, which also attributes the rounded mean to the ranks."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.worker.codecs import Codec, VariableLengthCodec
from simdist._src.worker.codecs.segmented import Segmented
from simdist._src.worker.exchange.channel import Channel, MeanChannel
from simdist._src.worker.exchange.encoded_collectives import average, cut, exact_mean, gathered, summed, two_shot, uncut
from simdist._src.worker.program import together


async def average_encoded(codec: Codec, x: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
    """Average ``x`` [..., length] over the ranks, encoded in both directions.

    With n ranks and s(d) bytes for d elements, each sends ``2 (n - 1) s(ceil(length / n))``. Two ranks, and any number
    with a ``gather`` codec, all-gather instead, ``(n - 1) s(length)``, which rounds only once.

    Returns:
        The mean, and the part of ``x`` that entered it. These parts average to the mean, so feeding back ``x`` minus
        the part loses nothing. The exception is the rounding of a sum that a linear codec accumulates itself.
    """
    ranks = channel.axis.size
    rounds_only = codec.pointwise and not codec.lossless(x.dtype) and codec.sum_dtype(x.dtype) == x.dtype
    if codec.reduction == "sum" and (channel.scatter or not rounds_only):
        return await summed(codec, x, channel)
    if channel.scatter:
        return await exact_mean(codec, x, channel)
    if codec.reduction == "gather" or ranks == 2:
        messages, sent = await gathered(codec, x, channel)
        return average(messages), sent
    mean, sent, error = await two_shot(codec, x, x.new_zeros(()), channel)
    # Only the rank that averaged a slice knows the error of its second rounding, so it accounts for all ranks.
    indices = channel.worker.ops.alike(torch.arange(ranks, device=x.device))
    is_own = indices == channel.axis.share(indices, -1)
    errors = torch.where(is_own.unsqueeze(-1), ranks * error.unsqueeze(-2), 0)
    return mean, sent - uncut(errors, x.shape[-1])


async def average_each(codec: Codec, x: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
    """Apply :func:`average_encoded` to each message of ``x`` [..., messages, length], in shared collectives."""
    count, length = x.shape[-2:]
    if isinstance(codec, VariableLengthCodec):  # each has a size of its own
        channels = [MeanChannel(channel.axis, channel.worker, f"{channel.key}/{i}", channel.step) for i in range(count)]
        results = await together(
            *(average_encoded(codec, x.select(-2, i), channel) for i, channel in enumerate(channels))
        )
        means, parts = zip(*results, strict=True)
        return torch.stack(means, -2), torch.stack(parts, -2)
    # In two shots, each rank averages a slice of every message.
    slices = channel.axis.size if codec.reduction == "two_shot" and channel.axis.size > 2 else 1
    joined = cut(x, slices).transpose(-3, -2).flatten(-3)

    def separate(flat: Tensor) -> Tensor:
        return uncut(flat.unflatten(-1, (slices, count, -1)).transpose(-3, -2), length)

    segmented = codec if codec.pointwise else Segmented(inner=codec, count=count)
    mean, sent = await average_encoded(segmented, joined, channel)
    return separate(mean), separate(sent)
