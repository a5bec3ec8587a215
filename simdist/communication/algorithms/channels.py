"""Channels: one order of a group's members for each network card that its servers have.

NCCL spreads a collective over channels, each with its own share of the payload. The ring of a channel passes through
all GPUs of a server before it goes on to the next server, and enters and leaves at other GPUs than the rings of the
other channels: so servers exchange at the sum of their cards (NCCL 2.30.7, src/graph/search.cc and connect.cc).
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise

import numpy as np

from simdist.communication.algorithms.transfers import Column, cuts


@lru_cache(maxsize=64)
def chains(members: int, servers: tuple[int, ...], cards: tuple[int, ...]) -> tuple[tuple[Column, ...], ...]:
    """Return for each channel the members of each server, from the first one of the channel's card on.

    Servers with unequally many cards use as many as the one with the fewest. A group on one server, or with a server
    for each member, has one channel.

    Args:
        servers, cards: of each member (:class:`simdist.communication.algorithms.base.GroupShape`).
    """
    homes: dict[int, list[int]] = {}
    for member, server in enumerate(servers or range(members)):
        homes.setdefault(server, []).append(member)
    if len(homes) in (1, members):
        return (tuple(np.array(own, dtype=np.int64) for own in homes.values()),)
    starts = [_firsts([cards[member] for member in own]) for own in homes.values()]
    return tuple(
        tuple(np.roll(own, -start[channel]) for own, start in zip(homes.values(), starts, strict=True))
        for channel in range(min(map(len, starts)))
    )


@lru_cache(maxsize=64)
def rings(members: int, servers: tuple[int, ...], cards: tuple[int, ...]) -> Column:
    """Return the members in the order of each channel's ring; shape [channels, members].

    A ring passes through all members of a server, through those of the next one the other way around, and so on: so it
    goes from server to server between cards of one number, which is one rail, and each card has one ring coming and one
    going. With an odd number of servers the way back to the first changes rails.
    """
    return np.array(
        [
            np.concatenate([own[:: -1 if number % 2 else 1] for number, own in enumerate(channel)])
            for channel in chains(members, servers, cards)
        ]
    )


def _firsts(cards: list[int]) -> list[int]:
    """Return the place at which each card comes first."""
    return [cards.index(card) for card in dict.fromkeys(cards)]


def shares(cut: Column, channels: int) -> tuple[Column, Column]:
    """Cut every chunk into a part for each channel; return where the parts begin and end, shape [channels, chunks].

    >>> low, high = shares(np.array([0, 5, 9]), 2)
    >>> low.tolist(), high.tolist()
    ([[0, 5], [3, 7]], [[3, 7], [5, 9]])
    """
    whole, rest = np.divmod(np.diff(cut), channels)
    part = np.arange(channels + 1)[:, None]
    edges = cut[:-1] + part * whole + np.minimum(part, rest)
    return edges[:-1], edges[1:]


def slices(payload_bytes: int, channels: int, pieces: int) -> Column:
    """Cut a payload into a slice for each channel, and each of these into pieces; shape [channels, pieces + 1]."""
    edges = cuts(payload_bytes, channels)
    return np.array([low + cuts(high - low, pieces) for low, high in pairwise(edges.tolist())])
