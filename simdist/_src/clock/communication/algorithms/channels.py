"""NCCL-style channels: one rank ordering for each NIC of a server.

NCCL splits the payload of a collective across channels. A channel's ring visits all GPUs of one server before moving to
the next, and each channel enters and leaves a server at different GPUs. Servers therefore communicate at the combined
bandwidth of their NICs (NCCL 2.30.7, src/graph/search.cc and connect.cc).
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise

import numpy as np

from simdist._src.clock.communication.algorithms.transfers import IntArray, chunk_offsets


@lru_cache(maxsize=64)
def build_channel_chains(
    members: int, servers: tuple[int, ...], cards: tuple[int, ...]
) -> tuple[tuple[IntArray, ...], ...]:
    """Return ``chains[channel][server]``: the server's ranks, rotated to start at a rank on that NCCL channel's NIC.

    ``servers`` and ``cards`` hold the server and NIC index of each of the ``members`` ranks. The server with the fewest
    NICs determines the number of channels. A group on one server, or with one rank per server, has a single channel.
    """
    by_server: dict[int, list[int]] = {}
    for member, server in enumerate(servers or range(members)):
        by_server.setdefault(server, []).append(member)
    if len(by_server) in (1, members):
        return (tuple(np.array(ranks, dtype=np.int64) for ranks in by_server.values()),)
    starts = [_first_indices([cards[member] for member in ranks]) for ranks in by_server.values()]
    return tuple(
        tuple(np.roll(ranks, -start[channel]) for ranks, start in zip(by_server.values(), starts, strict=True))
        for channel in range(min(map(len, starts)))
    )


@lru_cache(maxsize=64)
def build_channel_rings(members: int, servers: tuple[int, ...], cards: tuple[int, ...]) -> IntArray:
    """Return the order of the ``members`` ranks in each NCCL channel's ring; shape [channels, members].

    ``servers`` and ``cards`` hold each rank's server and NIC index. A ring traverses consecutive servers in alternating
    directions, so it crosses between NICs with the same index (one rail), and each NIC has one incoming and one
    outgoing ring. With an odd number of servers, the hop back to the first server changes rails.
    """
    return np.array(
        [
            np.concatenate([ranks[:: -1 if index % 2 else 1] for index, ranks in enumerate(channel)])
            for channel in build_channel_chains(members, servers, cards)
        ]
    )


def _first_indices(cards: list[int]) -> list[int]:
    """Return the position at which each NIC first occurs in ``cards``, the NIC index of each rank of a server."""
    return [cards.index(card) for card in dict.fromkeys(cards)]


def split_chunks_by_channel(cut: IntArray, channels: int) -> tuple[IntArray, IntArray]:
    """Split the chunks at byte offsets ``cut`` by NCCL channel; return starts and stops, each [channels, chunks].

    >>> low, high = split_chunks_by_channel(np.array([0, 5, 9]), 2)
    >>> low.tolist(), high.tolist()
    ([[0, 5], [3, 7]], [[3, 7], [5, 9]])
    """
    whole, rest = np.divmod(np.diff(cut), channels)
    part = np.arange(channels + 1)[:, None]
    edges = cut[:-1] + part * whole + np.minimum(part, rest)
    return edges[:-1], edges[1:]


def split_payload_by_channel(payload_bytes: int, channels: int, pieces: int) -> IntArray:
    """Return byte offsets that split a payload by NCCL channel and then into pieces; shape [channels, pieces + 1]."""
    edges = chunk_offsets(payload_bytes, channels)
    return np.array([low + chunk_offsets(high - low, pieces) for low, high in pairwise(edges.tolist())])
