"""The devices and the network of a plan, as text."""

from __future__ import annotations

from collections.abc import Mapping

from simdist._src.base.settings.units import format_count, format_rate, format_time
from simdist._src.clock.network.bottleneck_links import measure_longest_latency
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.route_latency import count_latencies, format_latency
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.models.decoder import Decoder
from simdist._src.models.presets import presets
from simdist._src.runs.one_site import list_sites
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.link_rates import get_other_rate_settings
from simdist._src.runs.storage.labels import group_by_reason, join_labels
from simdist._src.runs.storage.taken_buckets import describe_buckets


def name_model(scenario: Scenario) -> str:
    """Return the scenario's name, or the model's size if overrides have changed that of the preset with this name."""
    if scenario.name not in presets.names() or not isinstance(scenario.workload, Decoder):
        return scenario.name
    preset = presets.get(scenario.name)
    if scenario.workload.model_copy(update={"context": preset.model.context}).size().parameters == preset.parameters:
        return scenario.name
    return f"{format_count(scenario.workload.size().parameters)} decoder"


def summarize_cluster(scenario: Scenario) -> str:
    """Return the devices, the sites and the longest one-way latency, for a figure."""
    devices = dict.fromkeys(group.device for group in scenario.compute.groups) or [scenario.compute.device]
    text = f"{scenario.workers:,} × {' and '.join(devices)}"
    if (sites := len(list_sites(scenario))) == 1:
        return text
    latency = float(f"{measure_longest_latency(scenario.network, scenario.workers):.2g}")
    return f"{text} at {sites} sites, {format_time(latency)} apart"


def describe_taken_buckets(plans: Mapping[str, RunEstimate]) -> str:
    """Return the numbers that ``overlap.buckets: auto`` took on the plans' own link; empty if it took none."""
    taken = {label: text for label, planned in plans.items() if (text := describe_buckets(planned.bucket_summary))}
    return "; ".join(f"{text} for {join_labels(labels)}" for text, labels in group_by_reason(taken).items())


def describe_devices(scenario: Scenario, separator: str) -> str:
    """Name each distinct device, followed by its software or by ``separator`` and its MFU."""
    compute = scenario.compute
    distinct = list(map(compute.resolve_group, compute.groups)) or [compute]
    return " and ".join(dict.fromkeys(_describe_device(group, separator) for group in distinct))


def _describe_device(compute: ComputeSettings, separator: str) -> str:
    speed = f"{separator} mfu {compute.mfu:g}"
    if compute.operator_model is not None:
        speed = f" with {compute.software} software"
    return compute.device + speed + ("" if compute.scale is None else f" x {compute.scale:g}")


def describe_overlap(scenario: Scenario) -> str:
    """Name the overlap policy, and those of its settings that are not at their defaults."""
    changed = scenario.overlap.model_dump(exclude={"policy"}, exclude_defaults=True)
    return ", ".join([scenario.overlap.policy, *(f"overlap.{key}={value}" for key, value in changed.items())])


def describe_exchange(scenario: Scenario) -> str:
    """Name the settings that a plan may choose for slow links, and that a real job needs for the same times."""
    has_one_hop = scenario.mesh.one_hop and scenario.mesh.replicas == 2
    return f"overlap.policy={describe_overlap(scenario)}" + ", mesh.one_hop=true" * has_one_hop


def describe_network(scenario: Scenario) -> str:
    """Describe the topology, its link rates and latency, and the collective algorithms."""
    network = scenario.network
    rate = format_rate(network.bandwidth)
    differs = count_latencies(network, scenario.workers) not in (0, 1)
    delay = format_latency(network, scenario.workers) if differs else format_time(network.latency)
    inner = {key: value for key, value in get_other_rate_settings(network).items() if isinstance(value, float)}
    if isinstance(network, Sites):
        if network.server_bandwidths:
            del inner["server_bandwidth"]
        if network.bandwidths or network.uploads or network.latencies:
            links = map(network.get_link, range(len(network.clusters(network.hosts_needed(scenario.workers)))))
            each = (f"{format_rate(down)} down, {format_rate(up)} up, {format_time(lag)}" for down, up, lag in links)
            rate, delay = f"({'; '.join(each)})", ""
            inner.pop("upload", None)
    rate = ", ".join([rate, *(f"{key} {format_rate(value)}" for key, value in inner.items())])
    return ", ".join(filter(None, [network.topology, rate, delay, network.collectives, network.sharing]))
