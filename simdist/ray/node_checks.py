"""What the nodes of a Ray cluster say of themselves, and whether a run may be computed on them together."""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from contextlib import suppress

from simdist.machine.numerics_fingerprint import VERSIONS, Node, arithmetic, told_apart, versions

#: for a node to unpack what travels, and to import torch
SURVEY_SECONDS = 300


def describe() -> Node:
    """Return what this process says of its node; on an actor or in a task."""
    import ray

    return Node(f"{ray.util.get_node_ip_address()} ({platform.node()})", versions(), arithmetic())


def survey() -> list[Node]:
    """Ask every node that has CPUs; one that gives no answer is left to the tasks that come to it."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    asked = [
        ray.remote(describe)
        .options(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False))
        .remote()
        for node in ray.nodes()
        if node["Alive"] and node["Resources"].get("CPU")
    ]
    found = []
    for answer in ray.wait(asked, num_returns=len(asked), timeout=SURVEY_SECONDS)[0]:
        with suppress(ray.exceptions.RayError):
            found.append(ray.get(answer))
    return found


def unlike(driver: Mapping[str, str], nodes: Sequence[Node]) -> str:
    """Say which nodes have other versions than the driver, and what to do; empty where all are alike.

    Other versions draw other numbers, or read each other's messages wrongly. Other processors and other builds of one
    version only round differently: :func:`simdist.results.io.environment.computing` tells of those.
    """
    apart = told_apart([("the driver", driver), *((node.name, node.versions) for node in nodes)], VERSIONS)
    if not apart:
        return ""
    return (
        f"got a Ray cluster on which versions differ: {apart}; expected those of the driver everywhere: install them "
        "on the nodes, or give the command on a machine that has theirs"
    )
