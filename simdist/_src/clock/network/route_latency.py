"""The latency that simdist prints: the one-way delay between the farthest sites, without the delays within them.

``network.latency`` is that of one link, and a route may have several: two in a star, and more in a ring.
"""

from __future__ import annotations

from typing import Any

from simdist._src.base.settings.units import format_time
from simdist._src.clock.network.bottleneck_links import measure_longest_latency
from simdist._src.clock.network.topology import Topology

#: A latency in seconds that dwarfs all others.
_PROBE_LATENCY = 1e3
#: Settings that give two hosts their own link on topologies that group their hosts.
_SEPARATING_KEYS = ("site_size", "server_size", "island_size")
#: Ends an override of ``network.latency`` that is the time from one host to another, over however many links.
ONE_WAY = " one way"


def count_latencies(topology: Topology, workers: int) -> float:
    """Return how often the longest route adds ``network.latency``; 0 if that does not decide the latency alone."""
    if topology.has_own_links or getattr(topology, "latencies", None):
        return 0.0
    probe = topology.model_copy(update={"latency": _PROBE_LATENCY, "trace": None, "jitter": None})
    try:
        return round(measure_longest_latency(probe, workers) / _PROBE_LATENCY, 2)
    except Exception:  # a user-defined topology may accept only certain latencies
        return 0.0


def separate_hosts(topology: Topology) -> Topology:
    """Return the topology with its first two workers at the two ends of a slow link."""
    apart: dict[str, Any] = {key: 1 for key in _SEPARATING_KEYS if hasattr(topology, key)}
    if hasattr(topology, "cards"):
        apart["cards"] = None
    return topology.model_copy(update={**apart, "workers_per_host": 1})


def format_latency(topology: Topology, workers: int) -> str:
    """Return the one-way latency, with the setting if that differs; empty if links have their own latencies."""
    count = count_latencies(topology, workers)
    setting = f" (network.latency={format_time(topology.latency)})" if count != 1 and topology.latency else ""
    return f"{format_time(count * topology.latency)} one way{setting}" if count else ""
