"""Whether the autoscaler of a Ray cluster may still bring nodes for what waits there.

Ray has two autoscalers; ``ray up`` and KubeRay take the second by now. Neither says how many nodes it may bring, but
both say what waits and which nodes are on their way.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

#: Seconds to wait for nodes that an autoscaler brings: those of a cloud take minutes to come up.
GROW_SECONDS = 900

#: Seconds of an autoscaler that does nothing about what waits, until it is taken at its word. Between two of its steps
#: (a node is ordered, starts, joins) it may seem idle for some.
IDLE_SECONDS = 60


class Autoscaler(NamedTuple):
    """What an autoscaler does now.

    Attributes:
        at: seconds of one clock at which it was so.
        waiting: whether something waits for room.
        bringing: whether nodes are on their way.
    """

    at: float
    waiting: bool
    bringing: bool


class Growth:
    """How far a cluster can grow, as its autoscaler says or shows in the meantime."""

    def __init__(self) -> None:
        self._idle_since: float | None = None

    @property
    def idle(self) -> bool:
        """Whether there is an autoscaler that did nothing about what waits when it was last looked at."""
        return self._idle_since is not None

    def most(self) -> float:
        """Return how many CPUs the cluster may come to: 0 where no nodes will come, infinity where nobody says."""
        from ray._private.state import state  # no public function tells
        from ray.experimental.internal_kv import _internal_kv_get

        try:
            most = state.get_max_resources_from_cluster_config()
        except AttributeError:  # another version of Ray
            most = None
        if most:
            return float(most.get("CPU", 0))
        status = _internal_kv_get("__autoscaling_status")  # which the second autoscaler never writes
        return math.inf if self.hopes(first(json.loads(status)) if status else second()) else 0

    def hopes(self, now: Autoscaler | None) -> bool:
        """Tell whether nodes may come, by what was seen until now."""
        if now is None:
            return False
        if now.bringing or not now.waiting:
            self._idle_since = None
            return True
        if self._idle_since is None:
            self._idle_since = now.at
        return now.at - self._idle_since < IDLE_SECONDS


def first(status: Mapping[str, Any]) -> Autoscaler | None:
    """Return what Ray's first autoscaler does, from its status; None where it only watches.

    >>> first({"time": 7.0, "autoscaler_report": {"active_nodes": {"ray.head.default": 1}}})
    Autoscaler(at=7.0, waiting=False, bringing=False)
    """
    report, load = status.get("autoscaler_report") or {}, status.get("load_metrics_report") or {}
    if not _of_types(report.get("active_nodes") or {}):
        return None
    return Autoscaler(
        status["time"],
        waiting=bool(load.get("pg_demand") or load.get("resource_demand")),
        bringing=bool(report.get("pending_nodes") or report.get("pending_launches")),
    )


def second() -> Autoscaler | None:
    """Return what Ray's second autoscaler does; None where there is none, or it only watches."""
    import ray

    try:
        from ray.autoscaler.v2.sdk import get_cluster_status
    except ImportError:  # another version of Ray
        return None
    status = get_cluster_status(ray.get_runtime_context().gcs_address)
    kinds = [node.ray_node_type_name for node in (*status.active_nodes, *status.idle_nodes)]
    if status.stats.autoscaler_version in (None, "", "0") or not _of_types(kinds):
        return None
    waits = status.resource_demands
    return Autoscaler(
        time.monotonic(),
        waiting=bool(waits.placement_group_demand or waits.ray_task_actor_demand),
        bringing=bool(status.pending_nodes or status.pending_launches),
    )


def _of_types(kinds: Iterable[str]) -> bool:
    """Return whether nodes are of types that somebody has defined; where Ray only watches, each has its own or none."""
    return any(kind and not re.fullmatch("node_[0-9a-f]+", kind) for kind in kinds)
