"""A stateless all-reduce in any codec, which also attributes the rounded mean to the ranks."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist.codecs import Codec
from simdist.exchange.channel import Channel
from simdist.exchange.encoded_collectives import average, exact_mean, gathered, summed, two_shot, uncut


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
