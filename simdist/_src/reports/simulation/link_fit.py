"""The patches that give one simulation's times on all links."""

from __future__ import annotations

from collections.abc import Callable

from simdist._src.clock.network.bottleneck_links import measure_longest_latency
from simdist._src.clock.network.link_settings import LONG_ROUND_TRIP_SECONDS
from simdist._src.clock.network.topology import Topology
from simdist._src.reports.compare.link_surface import ACCURACY, Patch, Span, fit_patches
from simdist._src.runs.storage.schemas import Column

#: The most simulations of one fit.
MAX_SIMULATIONS = 300


def fit_links(
    simulate: Callable[[float, float], Column],
    network: Topology,
    workers: int,
    rates: Span,
    latencies: Span,
    limit: int,
) -> list[Patch]:
    """Apply :func:`fit_patches` on either side of the latency at which the default TCP window makes times jump."""
    within_sites = measure_longest_latency(network.model_copy(update={"latency": 0.0}), workers)
    start = LONG_ROUND_TRIP_SECONDS / 2 - within_sites
    spans = [latencies]
    if start > 0:
        # Without delays within the sites, no rounding blurs the start, which a reader may well type.
        sides = (1 - 1e-9) * start, min((1 + 1e-9) * start, LONG_ROUND_TRIP_SECONDS / 2)
        before, after = (simulate(rates[1], latency)[0] for latency in sides)
        if after > (1 + ACCURACY / 3) * before:
            spans = [(0.0, sides[0]), (sides[1], latencies[1])]
    return [patch for span in spans for patch in fit_patches(simulate, rates, span, limit)]
