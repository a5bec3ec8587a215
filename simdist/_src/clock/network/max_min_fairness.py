"""Max-min fair allocation of link bandwidth to flows.

Progressive filling raises all rates together. When a link saturates, its flows keep their rate and the others continue
to rise (Bertsekas & Gallager, Data Networks, 6.5.2). Rates are in bit/s and times in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

import numpy as np
import numpy.typing as npt

from simdist._src.base.errors import RunError
from simdist._src.clock.network.array_types import Floats, Links
from simdist._src.clock.network.bandwidth_variation import Variation

#: Relative tolerance for treating shares as equal and flows as finished. It is well below the 1e-12 accuracy required
#: of times and well above rounding error, so symmetric flows finish in one event instead of n.
RELATIVE_TOLERANCE = 1e-13


@dataclass(frozen=True)
class FlowIncidence:
    """A sparse flow-to-link incidence matrix, stored as one (flow, link) pair per link on each route.

    ``flows`` is the number of flows (network transfers). ``used`` has the indices of the links that carry a flow. Pair
    i says that the flow ``flow_of[i]`` crosses the link ``used[link_of[i]]``.
    """

    flows: int
    used: npt.NDArray[np.intp]
    flow_of: npt.NDArray[np.intp]
    link_of: npt.NDArray[np.intp]

    @classmethod
    def from_routes(cls, routes: Sequence[Links]) -> FlowIncidence:
        lengths = np.fromiter((len(links) for links in routes), dtype=np.intp, count=len(routes))
        crossed = np.array([link for links in routes for link in links], dtype=np.intp)
        # Hot path: equivalent to np.unique with return_inverse, but counts instead of sorting.
        used = np.flatnonzero(np.bincount(crossed))
        index_of = np.zeros(used[-1] + 1 if used.size else 0, dtype=np.intp)
        index_of[used] = np.arange(used.size)
        return cls(len(routes), used, np.repeat(np.arange(len(routes)), lengths), index_of[crossed])

    def rates(self, capacities: Floats) -> Floats:
        """Return each flow's max-min fair rate for the link ``capacities``, in bit/s. A flow without links gets inf.

        Each link offers its flows equal shares of its remaining capacity. A link is a bottleneck if none of its flows
        has a lower offer elsewhere. A bottleneck's shares are final, so each iteration saturates all bottlenecks at
        once (bottleneck structure: Ros-Giralt et al., POMACS 3(3), 2019).
        """
        rates = np.full(self.flows, np.inf)
        flow_of, link_of = self.flow_of, self.link_of
        remaining = capacities[self.used].astype(np.float64)
        while flow_of.size:
            flow_counts = np.bincount(link_of, minlength=remaining.size)
            share = np.full(remaining.size, np.inf)
            np.divide(remaining, flow_counts, out=share, where=flow_counts > 0)
            if share.max() <= share.min() * (1 + RELATIVE_TOLERANCE):
                rates[flow_of] = share.min()  # Symmetric case: all links saturate together.
                break
            level = np.full(self.flows, np.inf)
            np.minimum.at(level, flow_of, share[link_of])
            min_level = np.full(remaining.size, np.inf)
            np.minimum.at(min_level, link_of, level[flow_of])
            saturated = share <= min_level * (1 + RELATIVE_TOLERANCE)
            settled = np.zeros(self.flows, dtype=bool)
            settled[flow_of[saturated[link_of]]] = True
            rates[settled] = level[settled]
            leaving = settled[flow_of]
            if leaving.all():
                break
            remaining -= np.bincount(link_of[leaving], weights=rates[flow_of[leaving]], minlength=remaining.size)
            np.maximum(remaining, 0.0, out=remaining)
            flow_of, link_of = flow_of[~leaving], link_of[~leaving]
        return rates


def max_min_rates(routes: Sequence[Links], capacities: Floats) -> Floats:
    """Return the max-min fair rate of each flow in bit/s, or infinity for a flow that crosses no link."""
    return FlowIncidence.from_routes(routes).rates(capacities)


class Sharing:
    """A max-min fair bandwidth allocator for links whose capacities may vary over time.

    Collectives repeat the same sets of routes, so rates are cached per set until the capacities change.

    Args:
        capacities: nominal capacity of each link in bit/s; also available as an attribute.
        variation: time-varying capacity factors, or None for constant capacities. If it covers only the first links,
            the rest stay constant.
        names: link names, for error messages.
    """

    _REMEMBERED = 4096

    def __init__(
        self, capacities: Floats, variation: Variation | None = None, names: Sequence[str] | None = None
    ) -> None:
        self.capacities = capacities
        self._variation = variation
        self._names = names
        #: The number of times that the capacities have been read from the variation.
        self.changes = 0
        self._cache: dict[tuple[Links, ...], Floats] = {}
        # The capacities in effect during [_since, _until).
        self._current = capacities
        self._since = self._until = -math.inf
        if variation is None:
            self._until = math.inf

    @property
    def varies(self) -> bool:
        return self._variation is not None

    def capacities_at(self, now: float) -> Floats:
        """Return the capacity of each link in bit/s at ``now`` simulated seconds."""
        if not self._since <= now < self._until:
            assert self._variation is not None
            factors = self._variation.factors(now)
            self._current = self.capacities.copy()
            self._current[: factors.size] *= factors
            self._since, self._until = now, self._variation.next_change(now)
            assert self._until > now
            self._cache.clear()
            self.changes += 1
        return self._current

    def next_change(self, now: float) -> float:
        """Return the first time after ``now``, in seconds, at which a link's capacity may change; infinity if never."""
        self.capacities_at(now)
        return self._until

    def rates(self, routes: tuple[Links, ...], now: float = 0.0) -> Floats:
        """Return each flow's max-min fair bit/s at ``now`` seconds. ``routes`` has the link indices of each flow."""
        capacities = self.capacities_at(now)
        cached = self._cache.get(routes)
        if cached is None:
            if len(self._cache) >= self._REMEMBERED:
                del self._cache[next(iter(self._cache))]
            cached = self._cache[routes] = max_min_rates(routes, capacities)
        return cached

    def refuse_standstill(self, links: Links, now: float) -> NoReturn:
        """Raise RunError for a flow that is stalled because one of its ``links`` is down permanently."""
        capacities = self.capacities_at(now)
        down = next(link for link in links if capacities[link] == 0)
        name = repr(self._names[down]) if self._names else str(down)
        raise RunError(
            f"link {name} is down from {now:.6g} simulated seconds on and never comes up again, but a transfer still "
            "needs it; expected a bandwidth above zero at some later time"
        )
