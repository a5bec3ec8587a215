"""The latency that simdist prints: the one-way delay between the farthest sites, without the delays within them.

``network.latency`` is that of one link, and a route may have several: two in a star, and more in a ring.
"""

from __future__ import annotations

from simdist.network.bottleneck_links import measure_longest_latency
from simdist.network.topology import Topology
from simdist.settings.units import format_time

#: A latency in seconds that dwarfs all others.
_PROBE_LATENCY = 1e3


def count_latencies(topology: Topology, workers: int) -> float:
    """Return how often the longest route adds ``network.latency``; 0 if that does not decide the latency alone."""
    if topology.has_own_links or getattr(topology, "latencies", None):
        return 0.0
    probe = topology.model_copy(update={"latency": _PROBE_LATENCY, "trace": None, "jitter": None})
    try:
        return round(measure_longest_latency(probe, workers) / _PROBE_LATENCY, 2)
    except Exception:  # a user-defined topology may accept only certain latencies
        return 0.0


def format_latency(topology: Topology, workers: int) -> str:
    """Return the one-way latency, with the setting if that differs; empty if links have their own latencies."""
    count = count_latencies(topology, workers)
    setting = f" (network.latency={format_time(topology.latency)})" if count != 1 and topology.latency else ""
    return f"{format_time(count * topology.latency)} one way{setting}" if count else ""
