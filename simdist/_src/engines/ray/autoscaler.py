"""Detection of whether a Ray cluster's autoscaler may still add nodes for pending work.

Ray has two autoscalers, v1 and v2; ``ray up`` and KubeRay now use v2. Neither reports how many nodes it may add, but
both report pending demand and pending nodes.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from simdist._src.engines.ray.cluster import is_client

#: Seconds to wait for autoscaled nodes; cloud instances take minutes to start.
GROW_SECONDS = 900

#: Seconds for which an autoscaler may ignore pending demand before it is assumed not to add nodes. It can appear idle
#: for a while between requesting a node, the node starting and the node joining.
IDLE_SECONDS = 60


class AutoscalerStatus(NamedTuple):
    """A snapshot of an autoscaler's status.

    Attributes:
        at: time of the snapshot in seconds; only differences are meaningful.
        waiting: whether any work is waiting for resources.
        bringing: whether new nodes are being launched.
    """

    at: float
    waiting: bool
    bringing: bool


class ClusterGrowth:
    """Estimator of how far a cluster can grow, from its autoscaler's configuration or observed behavior."""

    def __init__(self) -> None:
        self._idle_since: float | None = None

    @property
    def idle(self) -> bool:
        """Whether an autoscaler was ignoring pending demand at the last check."""
        return self._idle_since is not None

    def max_cpus(self) -> float:
        """Return the cluster's maximum CPU count: 0 if no nodes will be added, or infinity if the limit is unknown."""
        return self._query_limit("CPU")

    def max_gpus(self) -> float:
        """Return the cluster's maximum GPU count: 0 if no GPUs will be added, or infinity if the limit is unknown."""
        return self._query_limit("GPU")

    def _query_limit(self, resource: str) -> float:
        from ray._private.state import state  # Ray has no public API for the limit
        from ray.experimental.internal_kv import _internal_kv_get

        if is_client():  # which cannot ask the autoscaler
            return 0
        try:
            limits = state.get_max_resources_from_cluster_config()
        except AttributeError:  # not available in all Ray versions
            limits = None
        if limits:
            return float(limits.get(resource, 0))
        status = _internal_kv_get("__autoscaling_status")  # only written by the v1 autoscaler
        return math.inf if self.may_grow(parse_v1_status(json.loads(status)) if status else query_v2_status()) else 0

    def may_grow(self, now: AutoscalerStatus | None) -> bool:
        """Record an autoscaler snapshot and return whether more nodes may still be added."""
        if now is None:
            return False
        if now.bringing or not now.waiting:
            self._idle_since = None
            return True
        if self._idle_since is None:
            self._idle_since = now.at
        return now.at - self._idle_since < IDLE_SECONDS


def parse_v1_status(status: Mapping[str, Any]) -> AutoscalerStatus | None:
    """Parse the status report of Ray's v1 autoscaler; return None if it only monitors the cluster.

    >>> parse_v1_status({"time": 7.0, "autoscaler_report": {"active_nodes": {"ray.head.default": 1}}})
    AutoscalerStatus(at=7.0, waiting=False, bringing=False)
    """
    report, load = status.get("autoscaler_report") or {}, status.get("load_metrics_report") or {}
    if not _has_configured_types(report.get("active_nodes") or {}):
        return None
    return AutoscalerStatus(
        status["time"],
        waiting=bool(load.get("pg_demand") or load.get("resource_demand")),
        bringing=bool(report.get("pending_nodes") or report.get("pending_launches")),
    )


def query_v2_status() -> AutoscalerStatus | None:
    """Query the status of Ray's v2 autoscaler; return None if it is absent or only monitors the cluster."""
    import ray

    try:
        from ray.autoscaler.v2.sdk import get_cluster_status
    except ImportError:  # not available in all Ray versions
        return None
    status = get_cluster_status(ray.get_runtime_context().gcs_address)
    node_types = [node.ray_node_type_name for node in (*status.active_nodes, *status.idle_nodes)]
    if status.stats.autoscaler_version in (None, "", "0") or not _has_configured_types(node_types):
        return None
    demands = status.resource_demands
    return AutoscalerStatus(
        time.monotonic(),
        waiting=bool(demands.placement_group_demand or demands.ray_task_actor_demand),
        bringing=bool(status.pending_nodes or status.pending_launches),
    )


def _has_configured_types(kinds: Iterable[str]) -> bool:
    """Return whether any node type is user-defined; without autoscaling, types are empty or generated per node."""
    return any(kind and not re.fullmatch("node_[0-9a-f]+", kind) for kind in kinds)
