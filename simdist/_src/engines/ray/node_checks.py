"""Descriptions of a Ray cluster's nodes, and a check that their package versions match the driver's."""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence

from simdist._src.base.machine.numerics_fingerprint import (
    VERSIONS,
    NodeInfo,
    describe_mismatches,
    get_fingerprint,
    get_versions,
)
from simdist._src.engines.ray.cluster import ask_each_node


def describe_node() -> NodeInfo:
    """Describe the node that the calling actor or task runs on."""
    import ray

    return NodeInfo(f"{ray.util.get_node_ip_address()} ({platform.node()})", get_versions(), get_fingerprint())


def survey_nodes() -> list[NodeInfo]:
    """Describe every live node that has CPUs, skipping nodes that fail or do not respond in time."""
    return ask_each_node(describe_node)


def describe_version_mismatch(driver: Mapping[str, str], nodes: Sequence[NodeInfo]) -> str:
    """Return an error message if any node's package versions differ from the driver's, or else an empty string.

    Different versions may generate different random numbers or misread each other's messages. Different processors, or
    different builds of one version, only round differently; :func:`simdist._src.runs.storage.environment.record_nodes`
    reports those.
    """
    mismatch = describe_mismatches([("the driver", driver), *((node.name, node.versions) for node in nodes)], VERSIONS)
    if not mismatch:
        return ""
    return (
        f"got a Ray cluster on which versions differ: {mismatch}; expected the driver's versions on all nodes: install "
        "them on the nodes, or run the command on a machine that has the nodes' versions"
    )
