"""Runs wait for an autoscaler to add nodes, and fail once it is clear that it will not."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID, FakeMultiNodeProvider

from simdist._src.engines.ray.autoscaler import IDLE_SECONDS, AutoscalerStatus, ClusterGrowth, parse_v1_status
from tests.engines.ray.namespaces import PORT, Host, hosts, needs_root


def test_growth_is_ruled_out_after_the_autoscaler_idle_timeout() -> None:
    growth = ClusterGrowth()
    assert growth.may_grow(AutoscalerStatus(0, waiting=False, bringing=False)), "it has not heard yet"
    assert growth.may_grow(AutoscalerStatus(900, waiting=True, bringing=False))
    assert growth.may_grow(AutoscalerStatus(900 + IDLE_SECONDS / 2, waiting=True, bringing=False))
    assert growth.may_grow(AutoscalerStatus(2000, waiting=True, bringing=True))
    assert growth.may_grow(AutoscalerStatus(3000, waiting=True, bringing=False)), (
        "the next node may be ordered in a moment"
    )
    assert not growth.may_grow(AutoscalerStatus(3000 + IDLE_SECONDS, waiting=True, bringing=False))
    assert growth.may_grow(AutoscalerStatus(4000, waiting=True, bringing=True)), "somebody has raised max_workers"


def test_autoscaler_v1_status_is_parsed() -> None:
    report = {"active_nodes": {"ray.head.default": 1}, "pending_nodes": [], "pending_launches": {}}
    load = {"pg_demand": [], "resource_demand": []}

    def said(**changed: object) -> AutoscalerStatus | None:
        return parse_v1_status({"time": 1.0, "autoscaler_report": report, "load_metrics_report": load, **changed})

    assert said() == AutoscalerStatus(1, waiting=False, bringing=False)
    waits = {**load, "pg_demand": [["three actors", 1]]}
    assert said(load_metrics_report=waits) == AutoscalerStatus(1, waiting=True, bringing=False)
    for coming in ({"pending_launches": {"worker": 1}}, {"pending_nodes": [["10.0.0.2", "worker", "setting-up"]]}):
        assert said(autoscaler_report={**report, **coming}) == AutoscalerStatus(1, waiting=False, bringing=True)
    assert said(autoscaler_report={"active_nodes": {"node_0a1b": 1}}) is None, "it only watches"
    assert parse_v1_status({}) is None


# -- a real one --------------------------------------------------------------------------------------------------------

SCENARIO = """
name: late
steps: 1
workload: {name: teacher, rows: 8, columns: 8}
mesh: {replicas: 2}
optimizer: {name: adamw, lr: 0.01}
engine: {name: ray, actors: 2}
"""

#: Ray's own provider for tests, which starts a node as a process beside the head; the keys are those that it insists on
PROVIDER = {
    "type": "external",  # under its own name the second autoscaler looks for a file that Ray's package lacks
    "module": f"{FakeMultiNodeProvider.__module__}.{FakeMultiNodeProvider.__name__}",
    "use_node_id_as_ip": True,
    "disable_node_updaters": True,
    "disable_launch_config_check": True,
    "launch_multiple": True,
    "head_node_id": FAKE_HEAD_NODE_ID,
}
NODES = {
    "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
    "late": {"resources": {"CPU": 1, "object_store_memory": 100 * 2**20}, "node_config": {}, "max_workers": 2},
}
LISTS = ("initialization_commands", "setup_commands", "head_setup_commands", "worker_setup_commands",
         "head_start_ray_commands", "worker_start_ray_commands", "cluster_synced_files", "rsync_exclude",
         "rsync_filter")  # fmt: skip
CONFIG = {
    "cluster_name": "growing",
    "max_workers": 2,
    "upscaling_speed": 1.0,
    "idle_timeout_minutes": 5,
    "provider": PROVIDER,
    "available_node_types": NODES,
    "head_node_type": "ray.head.default",
    "file_mounts_sync_continuously": False,
    **{key: {} for key in ("auth", "docker", "file_mounts")},
    **{key: [] for key in LISTS},
}


#: what a head needs to have Ray's second autoscaler, as `ray up` and KubeRay set it; the last is the name that Ray's
#: provider for tests gives its head
SECOND = {
    "RAY_enable_autoscaler_v2": "1",
    "RAY_NODE_TYPE_NAME": "ray.head.default",
    "RAY_CLOUD_INSTANCE_ID": FAKE_HEAD_NODE_ID,
}


@pytest.fixture(scope="module", params=[{}, SECOND], ids=["first", "second"])
def head(request: pytest.FixtureRequest) -> Iterator[Host]:
    """A head without a place, which may bring two nodes with one each."""
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="sd") as folder, hosts(1, Path(folder)) as (head,):
        config = Path(folder) / "cluster.json"
        config.write_text(json.dumps(CONFIG))
        begin = ("--head", "--port", str(PORT), "--include-dashboard=false", "--autoscaling-config", str(config))
        head.ray(*begin, cpus=0, RAY_FAKE_CLUSTER="1", AUTOSCALER_UPDATE_INTERVAL_S="1", **request.param)
        yield head


def run(head: Host, folder: Path, actors: int, before: str = "") -> tuple[int, str]:
    """Run the scenario; return its exit status and what it said."""
    (folder / "late.yaml").write_text(SCENARIO)
    chosen = ("--set", f"engine.actors={actors}", "--set", f"mesh.replicas={actors}")
    running = head.simdist(
        "run", "late.yaml", "--quiet", "--ray-address", f"{head.address}:{PORT}", *chosen, cwd=folder, before=before
    )
    news = running.communicate(timeout=600)[0]
    return running.returncode, " ".join(news.split())


@pytest.mark.slow
@pytest.mark.cover(0)
@needs_root
def test_run_waits_for_autoscaled_nodes(head: Host, tmp_path: Path) -> None:
    """The head has no place itself. Where they come within seconds, nothing is said of waiting."""
    status, news = run(head, tmp_path, actors=2)
    assert status == 0, news


@pytest.mark.slow
@pytest.mark.cover(0)
@needs_root
def test_run_fails_if_it_needs_more_nodes_than_the_autoscaler_limit(head: Host, tmp_path: Path) -> None:
    status, news = run(
        head, tmp_path, actors=3, before="from simdist._src.engines.ray import autoscaler; autoscaler.IDLE_SECONDS = 5"
    )
    assert status == 2, news
    assert "autoscaler has 5 s" in news
    assert re.search(r"engine.actors: got 3 actors, .* \d CPUs .*autoscaler is not", news)
