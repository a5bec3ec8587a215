"""The network on which a step lasts one latency for each transfer in its longest chain of waits.

Every collective takes one round of messages there, and the latency dwarfs all other times. A replay thus follows the
longest chain of waits through streams, workers and steps, whatever the recording and the overlap policy.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, ClassVar

import numpy as np

from simdist.communication.algorithms import Moves, Phase, Plan, collectives_named
from simdist.network.flow_simulator import Route
from simdist.network.network import Network
from simdist.network.relaxed_network import PrebuiltTopology, RelaxedNetwork


class _SingleRound(Plan):
    """Every collective is one round of empty messages from the first rank to the others."""

    name: ClassVar[str] = "single_round"
    skew: float | None = None

    @property
    def meets(self) -> float | None:
        return self.skew

    def phases(self, op: str, payload_bytes: int, members: int, root: int) -> tuple[Phase, ...]:
        others = np.arange(1, members)
        zeros = np.zeros_like(others)
        return (Phase(1, lambda _: Moves(zeros, others, zeros, zeros)),)

    def sent(self, op: str, payload_bytes: int, members: int, root: int = 0) -> tuple[int, ...]:
        return (0,) * members


def build_chain_topology(
    network: Network, collectives: str, is_delayed: Callable[[int, int], bool], latency: float
) -> PrebuiltTopology:
    """Return ``network`` with unlimited rates, on which only the delayed pairs of workers have a ``latency``.

    Args:
        collectives: the value of ``network.collectives``, which says whether a send waits for its receive.
    """

    def delay(source: int, target: int) -> Route:
        return Route((), latency * (source != target and is_delayed(source, target)))

    relaxed = RelaxedNetwork(network, range(len(network.links)), delay, has_windows=False)
    relaxed.first_window = math.inf
    algorithm: Any = _SingleRound(skew=collectives_named(collectives).meets)
    return PrebuiltTopology.model_construct(built=relaxed, collectives=algorithm)
