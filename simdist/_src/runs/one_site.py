"""The alternative to training across slow links: the same model on one site of the cluster."""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import suppress
from itertools import groupby
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.timing.compute.settings import describe_fastest_device
from simdist._src.runs.batch_split import describe_groups, list_worker_speeds
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.timing_config import resize_shards


def build_one_site_overrides(scenario: Scenario) -> dict[str, Any] | None:
    """Return the overrides that keep only the workers of the site with the most compute, or None if there is one site.

    Each worker's batch is unchanged, so the global batch shrinks.
    """
    sites, speeds = list_sites(scenario), list_worker_speeds(scenario)
    if len(sites) == 1:
        return None
    return select_sites(scenario, [max(sites, key=lambda site: measure_site_speed(site, speeds))])


def list_sites(scenario: Scenario) -> list[list[int]]:
    """Return the workers of each site.

    A site is a cluster of the topology, such as an island, region or server, or a host if the topology has no clusters.
    """
    sites: dict[int, list[int]] = defaultdict(list)
    for worker, island in enumerate(scenario.network.network(scenario.workers).islands):
        sites[island].append(worker)
    return list(sites.values())


def measure_site_speed(site: list[int], speeds: list[float]) -> float:
    """Return the FLOP/s of a site in synchronous steps, which run at the speed of its slowest worker."""
    return len(site) * min(speeds[worker] for worker in site)


def select_sites(scenario: Scenario, sites: list[list[int]]) -> dict[str, Any]:
    """Return the overrides that keep only the workers of ``sites``, each with a full batch."""
    workers, speeds = [worker for site in sites for worker in site], scenario.compute.speeds
    hosts = scenario.network.network(scenario.workers).hosts
    overrides = {
        **_shrink_mesh(scenario, len(workers)),
        **_place_workers(scenario, [hosts[worker] for worker in workers]),
    }
    if speeds:
        overrides["compute.speeds"] = {
            index: speeds[worker] for index, worker in enumerate(workers) if worker in speeds
        }
    if groups := scenario.compute.list_worker_groups():
        kept = [
            group.model_copy(update={"workers": len(list(members)), "batch_share": 1.0})
            for site in sites
            for group, members in groupby(site, groups.__getitem__)
        ]
        # Selecting another device resets its settings, but these apply to all groups.
        own = {"speeds", "stragglers", "peak_flops", "peak_memory"}
        common = scenario.compute.model_dump(mode="json", exclude_defaults=True, exclude=own)
        overrides |= {f"compute.{key}": value for key, value in common.items()}
        overrides |= {**describe_groups(kept), **describe_fastest_device(kept)}
    return overrides


def _shrink_mesh(scenario: Scenario, workers: int) -> dict[str, Any]:
    """Keep whole replicas if they fill the site, and otherwise shard one replica over it."""
    mesh = scenario.mesh
    replicas, remainder = divmod(workers, scenario.workers // mesh.replicas)
    sizes: dict[str, int | None] = {"replicas": replicas, "workers": None}
    if remainder:
        tensor = math.gcd(mesh.tensor, workers)
        sizes.update(replicas=1, stages=1, split_at=None, tensor=tensor)
        sizes |= {key.removeprefix("mesh."): size for key, size in resize_shards(mesh, workers // tensor).items()}
    return {f"mesh.{key}": value for key, value in sizes.items() if value != getattr(mesh, key)}


def _place_workers(scenario: Scenario, hosts: list[str]) -> dict[str, Any]:
    """Return the overrides, if any are needed, that put one worker on each entry of ``hosts``."""
    topology = scenario.network
    with suppress(InputError):  # some topologies have a fixed number of hosts
        if list(topology.network(len(hosts)).hosts) == hosts:
            return {}
    count = topology.hosts_needed(scenario.workers)
    return {"network.host_count": count, "network.placement": list(map(topology.hosts(count).index, hosts))}
