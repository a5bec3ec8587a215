"""Timing descriptions of pipelined collectives, which keep all of their links busy at once.

Communication libraries split a payload into pieces and keep several in flight per connection (eight in NCCL), so ranks
do not wait for each other between rounds. The duration depends on the total bytes over the busiest link and on the path
of a single piece: latency is paid once per hop, not once per piece.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist._src.clock.communication.algorithms.transfers import IntArray

Floats: TypeAlias = "npt.NDArray[np.float64]"


@dataclass(frozen=True, eq=False)
class Edges:
    """The sender-receiver connections of a pipelined collective; instances are compared by identity.

    A pair of ranks appears once for each ring or tree that connects it.

    Attributes:
        source, target: sending and receiving ranks; shape [edges].
    """

    source: IntArray
    target: IntArray


class Stream(NamedTuple):
    """The timing model of one pipelined collective.

    Attributes:
        edges: the connections, which all carry the same number of bytes.
        size: total bytes per edge.
        seconds: computes the duration from the transfer time on an idle network and the latency of each edge (shape
            [edges]), all in seconds.
        window: the library's limit on bytes in flight per connection.
        connections: number of transport connections per edge; their windows add up.
        as_known: whether to estimate the time as a library does during algorithm selection, from local links only and
            without window limits.
    """

    edges: Edges
    size: int
    seconds: Callable[[float, Floats], float]
    window: float = math.inf
    connections: int = 1
    as_known: bool = False
