"""Step times of an estimate under other networks, without repeating its dry run."""

from __future__ import annotations

from statistics import fmean
from typing import Any, Protocol

from simdist._src.clock.network import Topology
from simdist._src.clock.network.bottleneck_links import list_main_rates
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.route_latency import count_latencies
from simdist._src.clock.network.topology import scale_rates
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.runs.replay.core import replay
from simdist._src.runs.replay.recording import RecordedSteps
from simdist._src.runs.scenario import Scenario


class RecordedPlan(Protocol):
    """The part of an estimate that a replay needs."""

    @property
    def recorded_steps(self) -> RecordedSteps: ...


def change_network(scenario: Scenario, **changes: Any) -> Scenario:
    """Return a copy of a scenario with other values, which are not validated, for fields of its network."""
    return scenario.model_copy(update={"network": scenario.network.model_copy(update=changes)})


def has_link_values(network: Topology, matrix: str) -> bool:
    """Return whether the links take their values from a file, or from the setting ``matrix``, such as ``latencies``."""
    return network.has_own_links or getattr(network, matrix, None) is not None


def find_slow_link(scenario: Scenario) -> tuple[float, float]:
    """Return the slow links' rate in bit/s and latency in seconds; the worst ones if each link has its own."""
    network = scenario.network
    rate, latency = network.bandwidth, network.latency
    if isinstance(network, Sites):
        sites = range(len(network.clusters(network.hosts_needed(scenario.workers))))
        downloads, _, latencies = zip(*map(network.get_link, sites), strict=True)
        return min(downloads), fmean(sorted(latencies)[-2:])
    links = [data for _, _, data in network.graph(network.hosts_needed(scenario.workers)).edges(data=True)]
    if has_link_values(network, "bandwidths"):
        rate = min((link["bandwidth"] for link in links), default=rate)
    if has_link_values(network, "latencies"):
        latency = max((link["latency"] for link in links), default=latency)
    return rate, latency


def find_one_way_latency(scenario: Scenario) -> float:
    """Return the seconds between the farthest sites, whose route may have several of the slow links."""
    return find_slow_link(scenario)[1] * (count_latencies(scenario.network, scenario.workers) or 1.0)


def find_slowest_rate(scenario: Scenario) -> tuple[float, bool]:
    """Return the lowest rate of the slow links in either direction in bit/s, and whether only uploads have it."""
    download, _ = find_slow_link(scenario)
    lowest = min(list_main_rates(scenario.network, scenario.workers)) if scenario.network.has_uplinks else download
    return min(lowest, download), lowest < download


def scale_slow_links(scenario: Scenario, factor: float) -> Scenario:
    """Return a copy of a scenario whose slow links, or all links of a file, are ``factor`` times as fast."""
    key = "speed" if scenario.network.has_own_links else "bandwidth"
    return change_network(scenario, **scale_rates(scenario.network, key, factor))


def retime_step(plan: RecordedPlan, scenario: Scenario, shared: SharedResults | None = None) -> float:
    """Return the mean seconds per step of ``plan``'s operations under the timing settings of ``scenario``.

    Args:
        shared: results from networks that differ from this one only in their link rates.
    """
    return replay(plan.recorded_steps, scenario, shortcuts=True, shared=shared).step_seconds
