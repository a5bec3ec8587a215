"""Collectives on codec-encoded messages, for algorithms that do their own compression."""

from simdist.exchange.channel import Channel, MeanChannel, over_replicas
from simdist.exchange.codec_rng import common_noise, receiver_noise, sender_noise
from simdist.exchange.costs import adding, coded, encoded
from simdist.exchange.encoded_collectives import (
    as_it_is,
    average,
    clean_slice,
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
    "clean_slice",
    "coded",
    "common_noise",
    "cut",
    "dealt",
    "encoded",
    "exact_mean",
    "gathered",
    "over_replicas",
    "receiver_noise",
    "returned",
    "sender_noise",
    "senders_mean",
    "summed",
    "total",
    "two_shot",
    "uncut",
]
