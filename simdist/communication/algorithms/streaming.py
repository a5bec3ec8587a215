"""Streams: collectives whose pieces follow each other so closely that all their links are at work at once.

Libraries cut a payload into pieces and keep several of them under way on every connection (NCCL: eight slots). Then no
member waits for another round by round. What counts is how long the busiest link needs for all its bytes, and how long
a piece takes along its way: latency is paid once for each hop, not once for each piece.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist.communication.algorithms.transfers import Column

Floats: TypeAlias = "npt.NDArray[np.float64]"


@dataclass(frozen=True, eq=False)
class Edges:
    """Who sends to whom, on all channels at once; one entry for each channel and connection. Compared by identity.

    Attributes:
        source, target: members; shape [edges].
    """

    source: Column
    target: Column


class Stream(NamedTuple):
    """One collective as a stream.

    Attributes:
        edges: the connections, which all carry equally much.
        size: bytes that each of them carries in all.
        seconds: from how long the edges take to carry that when nothing else is under way, and the latency of each (s;
            shape [edges]), to how long the collective takes.
        window: bytes that the library itself has under way at most on each connection.
        connections: of the transport for each edge, whose windows add up.
        as_known: to be priced by what a library knows of its network, to choose as it does: the members' own links and
            what is near them, and no windows.
    """

    edges: Edges
    size: int
    seconds: Callable[[float, Floats], float]
    window: float = math.inf
    connections: int = 1
    as_known: bool = False
