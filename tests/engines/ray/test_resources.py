"""The number of actors, their memory and their transport follow the cluster, which is a mock here."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import ray

from simdist import Scenario
from simdist._src.base.machine import limits
from simdist._src.base.machine.limits import MemoryNeed
from simdist._src.engines.ray import embedded, placement
from simdist._src.engines.ray.actors import ActorGroup, Capacity, check_capacities
from simdist._src.engines.ray.cluster import has_user_connection
from simdist._src.runs.builders import list_saved_cohorts
from simdist._src.runs.scenario.size_limits import check_size, estimate_memory
from simdist.errors import InputError


def build(replicas=4, **engine):
    workload = {"name": "decoder", "width": 16, "depth": 1, "heads": 2, "hidden": 32, "vocabulary": 256}
    mesh = {"replicas": replicas, "shards": 2}
    return Scenario(steps=1, workload=workload, optimizer={"name": "sgd", "lr": 0.1}, mesh=mesh, engine=engine)


@pytest.mark.parametrize(
    ("address", "is_connected", "cpus", "threads", "expected"),
    [
        ("head:1", False, [0, 5, 4], 1, 9),
        ("head:1", False, [0, 5, 3], 2, 3),
        ("head:1", False, [0], 1, 6),
        (None, True, [5, 4], 1, 9),
        (None, False, [5, 4], 1, 6),
        ("local", False, [5, 4], 2, 3),
    ],
)
def test_default_actors_follow_the_cpus(monkeypatch, address, is_connected, cpus, threads, expected):
    monkeypatch.setattr(placement, "count_cores", lambda: 6)
    monkeypatch.setattr(placement, "has_user_connection", lambda: is_connected)
    monkeypatch.setattr(placement, "keep_connected", lambda *_: nullcontext())
    monkeypatch.setattr(placement, "_nodes", lambda: [{"CPU": count} for count in cpus])
    monkeypatch.setattr(placement, "list_free_resources", placement._nodes)
    assert placement.count_default_actors("cpu", address, threads) == expected


@pytest.mark.parametrize(
    ("device", "threads", "free", "expected"),
    [
        ("cpu", 1, [{"CPU": 3}, {"CPU": 1.5}], 4),
        ("cpu", 2, [{"CPU": 3}, {"CPU": 1}], 1),
        ("cpu", 1, [{}, {}], 1),
        ("cuda", 1, [{"CPU": 4, "GPU": 2}, {"GPU": 4}], 2),
    ],
)
def test_default_actors_leave_out_what_other_jobs_hold(monkeypatch, device, threads, free, expected):
    monkeypatch.setattr(placement, "keep_connected", lambda *_: nullcontext())
    monkeypatch.setattr(placement, "_nodes", lambda: [{"CPU": 4, "GPU": 4}] * 2)
    monkeypatch.setattr(placement, "list_free_resources", lambda: free)
    assert placement.count_default_actors(device, "head:1", threads) == expected


def test_only_a_ray_that_simdist_started_counts_as_embedded(monkeypatch):
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    for resources, expected in (({"CPU": 2}, True), ({"CPU": 2, embedded.EMBEDDED_RESOURCE: 1}, False)):
        monkeypatch.setattr(ray, "cluster_resources", resources.copy)
        assert has_user_connection() is expected


def test_uv_run_uploads_nothing_to_the_embedded_ray(monkeypatch):
    from ray._private import worker
    from ray._private.runtime_env import uv_runtime_env_hook

    monkeypatch.setattr(uv_runtime_env_hook, "_get_uv_run_cmdline", lambda: ["uv", "run", "simdist"])
    monkeypatch.setattr(uv_runtime_env_hook, "hook", lambda _: {"working_dir": "."})
    assert worker._maybe_modify_runtime_env(None, False) == {"working_dir": "."}
    with embedded.ignore_uv():
        assert worker._maybe_modify_runtime_env(None, False) is None


def test_stacked_actors_resume_in_their_saved_groups():
    def find(replicas=4, **engine):
        scenario = build(replicas, name="ray", block="stacked", **engine)
        saved = Mock(scenario={"mesh": {"replicas": 4, "shards": 2}}, blocks=[(range(3), b""), (range(3, 4), b"")])
        return list_saved_cohorts(scenario, saved)

    assert find() == [range(3), range(3, 4)]
    assert [find(actors=2), find(workers_per_actor=2), find(replicas=8)] == [None] * 3


@pytest.mark.parametrize(
    ("requested", "addresses", "has_token", "expected"),
    [
        (None, "ab", False, "sockets"),
        (None, "aa", False, "sockets"),
        (None, "ab", True, "sockets"),
        ("sockets", "ab", False, "sockets"),
        ("gloo", "aa", True, "gloo"),
        ("nccl", "ab", True, "nccl"),
    ],
)
def test_sockets_are_the_default_on_every_cluster(capsys, requested, addresses, has_token, expected):
    group = ActorGroup([range(1), range(1, 2)], "cpu", "head:1")
    group.call = {"node": list(enumerate(addresses)), "is_authenticated": [has_token] * 2}.get
    assert group.select_transport(requested) == expected
    assert ("engine.transport" in capsys.readouterr().err) == (requested == "nccl")


def test_nccl_needs_a_gpu_for_each_actor():
    group = ActorGroup([range(1), range(1, 2)], "cuda", None)
    group._places._requested = {"num_gpus": 0.5}
    with pytest.raises(InputError, match=r"^engine\.transport: got 'nccl'"):
        group.select_transport("nccl")


@pytest.mark.parametrize(
    "engine", [{"transport": "nccl"}, {"transport": "gloo", "ports": "1-2"}, {"transport": "gloo", "name": "inline"}]
)
def test_a_transport_that_cannot_apply_is_rejected(engine):
    with pytest.raises(InputError, match=rf"transport '?{engine['transport']}"):
        build(**{"name": "ray", **engine})


def test_actors_are_summed_by_the_memory_that_they_share():
    first = Capacity("1", "node A", 100)
    second = Capacity("2", "node B", 60)
    gpu = Capacity("1/0", "GPU 0", 10)
    places = [[first, gpu], [first, gpu], [second]]
    check_capacities([MemoryNeed(50, 5), MemoryNeed(50, 5), MemoryNeed(60, 99)], places)
    with pytest.raises(InputError, match=r"^engine\.actors: got 2 on node A: .* 101B"):
        check_capacities([MemoryNeed(50), MemoryNeed(51), MemoryNeed(1)], places)
    with pytest.raises(InputError, match=r"^engine\.actors: got 2 on GPU 0: .* 11B"):
        check_capacities([MemoryNeed(1, 5), MemoryNeed(1, 6), MemoryNeed(1)], places)


def test_a_driver_needs_memory_only_for_the_initial_parameters(monkeypatch):
    size = build().workload.size()
    params = 4 * size.parameters
    batch = 4 * size.batch
    scores = 4 * build().workload.batch * 2 * build().workload.context ** 2
    assert estimate_memory(build(name="ray"), 1) == (2 * params + batch, 0)
    assert estimate_memory(build(name="ray", device="cuda"), 6) == (params, 3 * params + batch - scores)
    assert estimate_memory(build(name="stacked"), 8) == (2 * params + batch, 0)
    monkeypatch.setattr(limits, "machine_memory", lambda: params)
    check_size(build(name="ray"))
    check_size(build(), hosts_workers=False)
    with pytest.raises(InputError, match="workload 'decoder'"):
        check_size(build())
