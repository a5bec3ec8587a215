"""The shards of a replica are placed on one node when possible, without waiting for such a node."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest
import ray

from simdist._src.engines.ray.placement import ActorPlacement, UnreservedPlacement
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from tests.engines.ray.several_nodes import cluster_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with cluster_of(2, 2, 2) as cluster:
        yield cluster.address


@pytest.mark.cover(0)
@pytest.mark.parametrize(("replicas", "shards", "on_nodes"), [(2, 2, [2, 2]), (1, 2, [1, 1])])
def test_shards_share_a_node_unless_there_is_only_one_replica(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replicas: int, shards: int, on_nodes: list[int]
) -> None:
    monkeypatch.chdir(tmp_path)
    scenario = Scenario.from_dict(
        {
            "workload": "teacher",
            "optimizer": {"name": "sgd", "lr": 0.1},
            "mesh": {"replicas": replicas, "shards": shards},
            "engine": {"name": "ray", "workers_per_actor": 1},
        }
    )
    with build_engine(scenario, build_job(scenario, build_task(scenario)), address) as engine:
        nodes = engine._group.call("node")
    assert [len([*same]) for _, same in groupby(nodes)] == on_nodes


@pytest.mark.parametrize(("taken", "actors", "together"), [(0, 6, 3), (2, 4, 2)], ids=["small nodes", "another job"])
@pytest.mark.cover(0)
def test_group_that_fits_on_no_node_is_split_across_nodes(address: str, taken: int, actors: int, together: int) -> None:
    with ray.init(address):
        if taken:
            # SPREAD may fill one node while Ray is still freeing the others, which would leave room for both pairs.
            assert ray.util.placement_group([{"CPU": 1}] * taken, strategy="STRICT_SPREAD").wait(60)
        places = ActorPlacement(actors, 1, "cpu", embedded=False, together=together)
        assert len(places.reserve()) == actors
        assert len({*places.nodes}) == 3
        places.release()


@pytest.mark.parametrize(("device", "gone", "expected"), [("cpu", None, 2), ("cpu", 2, 3), ("cuda", None, 4)])
def test_an_idle_actor_is_bound_to_the_largest_node_that_can_train(device, gone, expected, monkeypatch):
    resources = [{"memory": 9}, {"CPU": 1, "memory": 8}, {"CPU": 1, "memory": 7}, {"CPU": 4, "memory": 6}]
    resources.append({"CPU": 1, "GPU": 1, "memory": 5})
    nodes = [
        {"NodeID": f"{i}" * 56, "Alive": i != 1, "Resources": own, "NodeManagerAddress": "node", "NodeManagerPort": i}
        for i, own in enumerate(resources)
    ]
    monkeypatch.setattr("ray.nodes", lambda: nodes[::-1])
    monkeypatch.setattr("simdist._src.engines.ray.placement.probe_dead_node", lambda node: node.port == gone)
    [options] = UnreservedPlacement(device).reserve()
    assert options["num_cpus"] == 0
    assert (options["scheduling_strategy"].node_id, options["scheduling_strategy"].soft) == (f"{expected}" * 56, False)
