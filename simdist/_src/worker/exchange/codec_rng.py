"""Random numbers for stochastic codecs, keyed by step, tensor and worker so that decoders can regenerate them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

import torch
from torch import Tensor

from simdist._src.worker.codecs import Codec, Noise, silent
from simdist._src.worker.codecs.noise_source import NoiseSource, draw_on_device
from simdist._src.worker.exchange.channel import Channel
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.random import UniformStream
from simdist._src.worker.program.state_serialization import CPU

#: Number of leading worker dimensions (replicas, shards) when all workers are batched as a cohort.
_LEAD = 2


def sender_noise(codec: Codec, channel: Channel, what: str = "") -> Noise:
    """Return the noise source for encoding this worker's messages: per worker or shared, as the codec requires.

    Args:
        what: suffix that distinguishes several messages for the same tensor and step.
    """
    if members := getattr(channel, "batched_channels", ()):
        return _stack_noise(lambda: [sender_noise(codec, member, what) for member in members])
    if codec.random in ("no", "shared"):
        return common_noise(codec, channel, what)
    streams, lead = _streams(channel, what), 0 if channel.worker.index is not None else _LEAD

    def draw(shape: Sequence[int], device: torch.device) -> Tensor:
        return channel.worker.ops.each(lambda worker: streams(worker).draw(shape[lead:], device))

    return NoiseSource(draw)


def receiver_noise(codec: Codec, channel: Channel, slices: int = 0, what: str = "") -> Noise:
    """Return a noise source that replays every sender's random numbers, to decode ``[..., ranks, length]``.

    Args:
        slices: number of slices that each sender encoded together, of which this rank received one; 0 for unsliced
            messages.
    """
    if batched := getattr(channel, "batched_channels", ()):
        return _stack_noise(lambda: [receiver_noise(codec, member, slices, what) for member in batched])
    if codec.random in ("no", "shared"):
        return common_noise(codec, channel, what)
    streams, worker_index = _streams(channel, what), channel.worker.index
    mesh = MeshShape(channel.worker.mesh.replicas.size, (channel.worker.dealer or channel.worker.mesh.shards).size)

    def drawn(worker: int, shape: Sequence[int]) -> Tensor:
        noise_shape = (slices, shape[-1]) if slices else (shape[-1],)
        return streams(worker).draw(noise_shape, CPU)

    def of_group(shape: Sequence[int]) -> Tensor:
        assert worker_index is not None
        members = [drawn(worker, shape) for worker in mesh.list_members(channel.axis.name, worker_index)]
        return torch.stack([x[mesh.place(channel.axis.name, worker_index)] if slices else x for x in members])

    def of_cohort(shape: Sequence[int]) -> Tensor:
        grid = channel.worker.ops.each(lambda worker: drawn(worker, shape))
        dim = {"replicas": 0, "shards": 1}[channel.axis.name]
        # Swap the sender and slice dimensions. Unsliced messages are the same for all receivers.
        return grid.transpose(dim, _LEAD) if slices else grid.movedim(dim, -2).unsqueeze(dim)

    return of_cohort if worker_index is None else of_group


def common_noise(codec: Codec, channel: Channel, what: str = "") -> Noise:
    """Return the noise source for a message ``[..., length]`` that all ranks must encode identically."""
    if codec.random == "no":
        return silent
    stream = UniformStream(channel.worker.seed, channel.key + what, None, channel.step)
    if codec.random == "shared":  # all slices get the same values too
        return NoiseSource(lambda shape, device: stream.draw(shape[-1:], device).expand(tuple(shape)))
    lead = 0 if channel.worker.index is not None else _LEAD
    return NoiseSource(lambda shape, device: stream.draw(shape[lead:], device).expand(tuple(shape)))


def _stack_noise(create: Callable[[], Sequence[Noise]]) -> Noise:
    """Return the noise of tensors that are stacked along dimension 0. Their sources are created on the first draw."""
    sources: list[Noise] = []

    def draw(shape: Sequence[int], device: torch.device) -> Tensor:
        sources[:] = sources or create()
        return torch.stack([draw_on_device(source, shape[1:], device) for source in sources])

    return NoiseSource(draw)


def _streams(channel: Channel, what: str) -> Callable[[int], UniformStream]:
    """Return a function that maps a worker index to its RNG stream, creating each stream only once."""
    return cache(lambda worker: UniformStream(channel.worker.seed, channel.key + what, worker, channel.step))
