"""Which axes of a mesh cross the slow links, and the mesh that crosses them alike on another cluster."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.clock.network.bottleneck_links import LinkCut
from simdist._src.clock.network.topology import find_links
from simdist._src.extras.planner.candidates import describe_pipeline
from simdist._src.runs.batch_split import keep_global_batch
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.timing_config import Conditions, HasTimingConfig, MeshSettings, resize_shards
from simdist._src.runs.scenario.validation_errors import validate_settings

#: The axes that may cross the slow links, outermost first.
AXES = ("replicas", "stages", "shards")
#: The settings that decide how often shards communicate, and so a method's bytes if its shards span sites.
SHARDING_KEYS = ("mesh.sharding", "accumulate_sync")


def measure_spans(config: HasTimingConfig) -> dict[str, int]:
    """Return the most sites that a group of workers along an axis spans, for the axes that span several."""
    topology = config.network
    network = topology.network(config.workers)
    # The hosts of a single cluster count as sites, as in a star. Those of one server have no slow link between them.
    slow = LinkCut(network, find_links(topology, network))
    if not (topology.has_own_links or any(slow.crosses(0, worker) for worker in range(1, config.workers))):
        return {}
    sites = np.reshape(network.islands, (*(getattr(config.mesh, axis) for axis in AXES), -1))
    spans = {
        axis: 1 + int(np.count_nonzero(np.diff(np.sort(sites, dim), axis=dim), axis=dim).max())
        for dim, axis in enumerate(AXES)
    }
    return {axis: span for axis, span in spans.items() if span > 1}


def read_spans(scenario: Mapping[str, Any]) -> dict[str, int] | None:
    """Return :func:`measure_spans` of a saved scenario; None if its network needs a user's code or a missing file."""
    sections = {key: scenario[key] for key in ("mesh", "network") if key in scenario}
    try:
        with block_scenario_imports():
            return measure_spans(validate_settings(Conditions, sections))
    except InputError:
        return None


def carry_layout(scenario: Mapping[str, Any], cluster: Scenario, given: Collection[str] = ()) -> dict[str, Any]:
    """Return the overrides with which the same axes cross the slow links of ``cluster`` as in a saved scenario.

    Each of the cluster's replicas stands for a site. The global batch stays.

    Args:
        given: the dotted keys that the user has set for the cluster. Its axes then keep their sizes.
    """
    mesh = validate_settings(MeshSettings, scenario.get("mesh", {}))
    spans = read_spans(scenario)
    if not spans:
        spread = AXES if spans is None else AXES[:2]  # shards that share a site stay within one
        outermost = next((axis for axis in spread if getattr(mesh, axis) > 1), "replicas")
        spans = {outermost: getattr(mesh, outermost)}
    if cluster.mesh.replicas == 1 or {"mesh", *(f"mesh.{axis}" for axis in AXES)} & {*given}:
        if "shards" in spans and (span := measure_spans(cluster).get("shards")):
            return _carry_sharding(scenario, mesh.shards // spans["shards"], cluster.mesh.shards // span, given)
        return describe_pipeline(cluster) if [*spans] == ["stages"] else {}
    across = dict.fromkeys(AXES, 1) | _divide_sites(cluster.mesh.replicas, spans)
    inside = _divide_site(mesh, spans, across, cluster)
    sizes = {axis: across[axis] * inside[axis] for axis in AXES}
    if all(sizes[axis] == getattr(cluster.mesh, axis) for axis in AXES) and across["shards"] == 1:
        return {}
    changes = {f"mesh.{axis}": sizes[axis] for axis in AXES[:2]} | resize_shards(cluster.mesh, sizes["shards"])
    changes |= _place_workers(across, inside, cluster.mesh.tensor)
    if across["shards"] > 1:
        changes |= _carry_sharding(scenario, mesh.shards // spans["shards"], inside["shards"], given)
    with suppress(InputError):  # the method's plan reports why the cluster's settings reject this layout
        changes = keep_global_batch(cluster, changes)
    return changes


def _carry_sharding(scenario: Mapping[str, Any], before: int, now: int, given: Collection[str]) -> dict[str, Any]:
    """Return the settings of how a saved scenario's shards communicate, given the shards per site then and now."""
    mesh = scenario["mesh"]
    reshard = mesh.get("reshard_after_forward")
    if not isinstance(reshard, bool | None):  # the same share of a site keeps a copy of the parameters
        size = math.gcd(reshard * now // before, now) if reshard < mesh["shards"] else 1
        reshard = size if size > 1 else True
    settings = {
        "mesh.sharding": mesh.get("sharding", "full"),
        "mesh.reshard_after_forward": reshard,
        "accumulate_sync": scenario.get("accumulate_sync", "last"),
    }
    return {key: value for key, value in settings.items() if key not in given}


def _divide_sites(sites: int, spans: Mapping[str, int]) -> dict[str, int]:
    """Return spans whose product is ``sites``, closest to the given ones. If there are none, drop the innermost axis.

    >>> _divide_sites(8, {"replicas": 4, "shards": 2}), _divide_sites(3, {"replicas": 4, "shards": 2})
    ({'replicas': 4, 'shards': 2}, {'replicas': 3})
    """
    divisors = [count for count in range(2, sites + 1) if sites % count == 0]
    options = [sizes for sizes in itertools.product(divisors, repeat=len(spans)) if math.prod(sizes) == sites]
    if not options:
        return _divide_sites(sites, dict([*spans.items()][:-1]))
    # The outer axes come first, because losses depend most on the number of replicas.
    best = min(
        options,
        key=lambda candidate: [abs(math.log(new / old)) for new, old in zip(candidate, spans.values(), strict=True)],
    )
    return dict(zip(spans, best, strict=True))


def _divide_site(
    mesh: MeshSettings, spans: Mapping[str, int], across: Mapping[str, int], cluster: Scenario
) -> dict[str, int]:
    """Return each axis's size within a site. Replicas or stages that shared a site keep their number, if it divides."""
    inside = {}
    left = cluster.mesh.shards
    for axis in ("stages", "replicas"):
        size = getattr(mesh, axis)
        count, uneven = divmod(size, across[axis])
        shared_site = size > spans.get(axis, 1) or across[axis] == 1
        # Unequal GPUs are assigned by worker index, so their workers cannot be placed in another order.
        is_reordered = any(across[inner] > 1 for inner in AXES[AXES.index(axis) + 1 :])
        is_possible = not (uneven or left % count or (is_reordered and cluster.compute.groups))
        inside[axis] = count if shared_site and is_possible else 1
        left //= inside[axis]
    return inside | {"shards": left}


def _place_workers(across: Mapping[str, int], inside: Mapping[str, int], tensor: int) -> dict[str, Any]:
    """Return the override that puts each axis on its number of sites, unless consecutive hosts do that already."""
    shape = [*(across[axis] for axis in AXES), *(inside[axis] for axis in AXES), tensor]
    hosts = np.arange(math.prod(shape)).reshape(shape).transpose(0, 3, 1, 4, 2, 5, 6).ravel().tolist()
    return {} if hosts == sorted(hosts) else {"network.placement": hosts}
