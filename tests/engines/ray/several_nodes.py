"""A multi-node Ray cluster on this machine, for tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
import ray

from simdist._src.engines.ray.embedded import bind_to_loopback
from simdist._src.engines.ray.isolation import disable_api_server, ensure_auth_token
from simdist._src.engines.ray.monitoring import skip_monitoring

#: Object store size in bytes. It is small because each node allocates it in /dev/shm.
STORE = 100 * 2**20

SETTINGS = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_worker_niceness": "0",  # otherwise the other test process starves the actors
    "RAY_health_check_period_ms": "1000",  # notice a killed node after 5 s instead of 15 s
}


@contextmanager
def cluster_of(*cpus: int) -> Iterator[Any]:
    """Yield a ``ray.cluster_utils.Cluster`` on loopback: a head without CPUs and one node per entry of ``cpus``."""
    from ray._private.node import Node
    from ray.cluster_utils import Cluster

    assert not ray.is_initialized()
    ensure_auth_token()
    head = {"num_cpus": 0, "object_store_memory": STORE, "include_dashboard": False}
    start_monitor = Node.start_monitor  # kept, because simdist reads its status reports on a cluster
    with (
        pytest.MonkeyPatch.context() as patch,
        bind_to_loopback(),
        disable_api_server(),
        skip_monitoring(),
        mock.patch.object(Node, "start_monitor", start_monitor),
        # An exit handler would keep the nodes' clients alive. A fork drops the handlers, and so destroys those clients
        # without their threads, which crashes or hangs it. Ray's reaper still ends the nodes with this process.
        mock.patch.object(Node, "_register_shutdown_hooks"),
    ):
        for name, value in SETTINGS.items():
            patch.setenv(name, value)
        cluster = Cluster(initialize_head=True, head_node_args=head)
        try:
            for count in cpus:
                cluster.add_node(num_cpus=count, object_store_memory=STORE)
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()
