"""Collectives on codec-encoded messages, for algorithms that do their own compression."""

from simdist._src.worker.exchange.channel import Channel, MeanChannel, over_replicas
from simdist._src.worker.exchange.codec_rng import common_noise
from simdist._src.worker.exchange.costs import adding, coded, encoded
from simdist._src.worker.exchange.encoded_collectives import (
    as_it_is,
    average,
    cut,
    dealt,
    exact_mean,
    gathered,
    returned,
    senders_mean,
    summed,
    total,
    two_shot,
    uncut,
)

__all__ = [
    "Channel",
    "MeanChannel",
    "adding",
    "as_it_is",
    "average",
    "coded",
    "common_noise",
    "cut",
    "dealt",
    "encoded",
    "exact_mean",
    "gathered",
    "over_replicas",
    "returned",
    "senders_mean",
    "summed",
    "total",
    "two_shot",
    "uncut",
]
