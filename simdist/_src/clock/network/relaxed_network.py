"""A network without some of its constraints, on which a replay shows how much time they cost.

Changing the settings instead would not do: routes and NCCL's choice of algorithms depend on the latencies, and the
links of a file or a user's topology have no settings.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cache
from typing import Any

import networkx as nx
import numpy as np

from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bandwidth_variation import Variation
from simdist._src.clock.network.bottleneck_links import Mask
from simdist._src.clock.network.flow_simulator import Route, WindowLimit
from simdist._src.clock.network.network import Network
from simdist._src.clock.network.topology import Topology

#: A rate in bit/s at which transfers take no time.
UNLIMITED_RATE = 1e21


class RelaxedNetwork(Network):
    """A copy of a network with the same routes.

    Args:
        unlimited: indices of the links that have neither a limit on their rate nor outages.
        delays: returns a route whose latency replaces that between two workers. None keeps the latencies.
        has_windows: whether the bytes in flight per connection stay limited.
    """

    def __init__(
        self,
        original: Network,
        unlimited: Collection[int] = (),
        delays: Callable[[int, int], Route] | None = None,
        has_windows: bool = True,
    ) -> None:
        vars(self).update(vars(original))
        capacities = original.capacities.copy()
        capacities[list(unlimited)] = UNLIMITED_RATE
        variation = None if len(unlimited) == len(self.links) else original.variation
        if unlimited and variation is not None:
            variation = _PartialVariation(variation, capacities < UNLIMITED_RATE)
        self._set_rates(capacities, variation)

        def relax(source: int, target: int) -> Route:
            route = original.route(source, target)
            delayed = delays(source, target) if delays else route
            return Route(
                route.links, delayed.latency, delayed.ack_latency, route.window if has_windows else WindowLimit()
            )

        keeps_routes = delays is None and has_windows
        self._route = original.route if keeps_routes else cache(relax)
        if not keeps_routes:
            self.route_results = {} if delays else original.route_results.setdefault("without windows", {})

    def route(self, source: int, target: int) -> Route:
        return self._route(source, target)


class _PartialVariation(Variation):
    """A variation that applies only to the links in a mask."""

    def __init__(self, original: Variation, mask: Mask) -> None:
        self._original = original
        self._mask = mask
        self.span = original.span

    @property
    def nominal(self) -> Floats | float:
        return self._original.nominal

    def shift(self, fraction: float) -> Variation | None:
        shifted = self._original.shift(fraction)
        return shifted and _PartialVariation(shifted, self._mask)

    def factors(self, now: float) -> Floats:
        factors = self._original.factors(now)
        return np.where(self._mask[: factors.size], factors, 1.0)

    def next_change(self, now: float) -> float:
        return self._original.next_change(now)


class PrebuiltTopology(Topology):
    """The settings of a replay on a network that has already been built."""

    topology: str = "prebuilt"
    built: Any

    def graph(self, hosts: int) -> nx.DiGraph[str]:
        raise AssertionError("the network has been built")

    def network(self, workers: int) -> Network:
        network: Network = self.built
        return network
