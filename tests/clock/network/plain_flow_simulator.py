"""A plain flow simulator that recomputes every rate at every event, as a reference for the incremental one."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from simdist._src.clock.network import Route, Sharing, max_min_rates
from simdist._src.clock.network.max_min_fairness import RELATIVE_TOLERANCE


def simulate_plainly(
    sharing: Sharing, routes: Sequence[Route], sizes: Sequence[int], starts: Sequence[float]
) -> list[float]:
    """Return the arrival time of each flow. All flows have links and a positive size in bytes."""
    bits = 8.0 * np.array(sizes)
    begins, left, ends = np.array(starts), bits.copy(), np.full(len(routes), math.inf)
    now = 0.0
    while np.isinf(ends).any():
        active = np.flatnonzero((begins <= now) & np.isinf(ends))
        rates = max_min_rates([routes[flow].links for flow in active], sharing.capacities_at(now))
        with np.errstate(divide="ignore"):
            seconds = (left[active] / rates).min(initial=math.inf)
        following = min(sharing.next_change(now), begins[begins > now].min(initial=math.inf))
        seconds, now = (seconds, now + seconds) if now + seconds < following else (following - now, following)
        left[active] -= rates * seconds
        ends[active[left[active] <= RELATIVE_TOLERANCE * (bits[active] + rates * now)]] = now
    return [
        max(end, start + route.window.min_send_seconds(size)) + route.latency
        for end, start, route, size in zip(ends.tolist(), starts, routes, sizes, strict=True)
    ]
