"""The GPUs that actors and tasks request from a described cluster. tests/device runs them on a real Ray."""

import math
import sys
from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace

import pytest
import ray
import torch

from simdist._src.engines.ray import placement, tasks
from simdist._src.engines.ray.autoscaler import ClusterGrowth
from simdist._src.engines.ray.gpu_selection import select_assigned_gpu
from simdist._src.runs.builders import assign_actor_blocks
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

HEAD, GPU_NODE = {"CPU": 4}, {"CPU": 8, "GPU": 1}
JOB = tasks.FolderJob("point", str, cuda=True)


@pytest.fixture
def describe(monkeypatch):
    """A function that sets the cluster's nodes, and the resources up to which its autoscaler may grow."""

    def set_cluster(*nodes, **limits):
        totals = {kind: sum(node.get(kind, 0) for node in nodes) for kind in ("CPU", "GPU")}
        monkeypatch.setattr(ray, "nodes", lambda: [{"Resources": node, "Alive": True} for node in nodes])
        monkeypatch.setattr(ray, "cluster_resources", lambda: totals)
        monkeypatch.setattr(placement, "list_free_resources", lambda: nodes)
        monkeypatch.setattr(ClusterGrowth, "_query_limit", lambda self, kind: limits.get(kind, 0))

    return set_cluster


def make_scenario(engine):
    engine = {"name": engine, "device": "cuda"}
    return Scenario(workload="teacher", optimizer={"name": "sgd", "lr": 0.1}, mesh={"replicas": 6}, engine=engine)


def test_only_the_driver_of_a_ray_run_needs_no_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    job, _ = prepare_run(make_scenario("ray"))
    assert job.task.units
    with pytest.raises(InputError, match=r"engine\.device: got 'cuda'"):
        prepare_run(make_scenario("inline"))


def test_the_default_is_one_actor_for_each_gpu_of_the_cluster(describe, monkeypatch):
    describe(HEAD, GPU_NODE, {"CPU": 8, "GPU": 2})
    monkeypatch.setattr(placement, "keep_connected", lambda *_: nullcontext())
    assert len(assign_actor_blocks(make_scenario("ray"), "auto")) == 3


@pytest.mark.parametrize(("limit", "share"), [(2, 0.5), (8, 1), (math.inf, 1)])
def test_actors_request_gpus_that_the_autoscaler_has_yet_to_add(describe, limit, share):
    actors = placement.ActorPlacement(4, 1, "cuda", embedded=False)
    for nodes in ([HEAD], [HEAD, GPU_NODE]):
        describe(*nodes, CPU=100, GPU=limit)
        assert actors._actor_resources() == {"num_cpus": 1, "num_gpus": share}


def test_a_cluster_that_cannot_get_gpus_is_rejected(describe, tmp_path):
    describe(HEAD, CPU=100)
    with pytest.raises(InputError, match=r"engine\.device: got 'cuda'"):
        placement.ActorPlacement(4, 1, "cuda", embedded=False).reserve()
    with pytest.raises(InputError, match=r"engine\.device: got 'cuda'"):
        next(tasks.run_folder_jobs([JOB], tmp_path, None, print, here=False))


def test_actors_that_share_cpus_count_only_those_of_gpu_nodes(describe):
    describe(HEAD, {"CPU": 2, "GPU": 1})
    actors = placement.ActorPlacement(4, 1, "cuda", embedded=False, squeeze=True)
    assert actors._actor_resources() == {"num_cpus": 0.5, "num_gpus": 0.25}


def submit(jobs, at_once, running=()):
    """Return the GPU shares of the jobs that start beside tasks with the shares ``running``."""
    states = [tasks._RunningCall(JOB, 0, None, gpus=share) for share in running]
    for index, job in enumerate(jobs[: at_once and at_once - len(running)]):
        if (share := tasks._choose_gpu_share(jobs[index:], states, at_once)) is None:
            break
        states.append(tasks._RunningCall(job, 0, None, gpus=share))
    return [state.gpus for state in states[len(running) :]]


def test_sweep_points_fill_all_gpus_before_they_share_one(describe):
    for gpus, cpus, points, at_once in product(range(1, 6), (2, 7, 100), range(1, 14), range(1, 14)):
        describe({"CPU": cpus, "GPU": gpus}, HEAD)
        shares = submit([JOB] * points, at_once)
        together = min(points, at_once, cpus)
        loads = [[] for _ in range(gpus)]
        for share in shares[: min(len(shares), cpus)]:
            # Ray takes the fullest GPU that has room, and does not split a request between two.
            max((load for load in loads if sum(load) + share < 1 + 1e-9), key=sum).append(share)
        assert sum(map(len, loads)) == together
        assert sum(map(bool, loads)) == min(together, gpus)
        assert max(map(len, loads)) == math.ceil(together / gpus)


def test_the_next_sweep_point_takes_the_place_of_the_finished_one(describe):
    describe({"CPU": 3, "GPU": 2})
    assert submit([JOB] * 9, 5) == [1, 0.5, 0.5]
    assert submit([JOB] * 6, 5, running=[0.5, 0.5]) == [1]
    assert submit([JOB] * 6, 5, running=[1, 0.5]) == [0.5]


def test_points_on_the_cpu_do_not_count_toward_the_shares(describe):
    describe({"CPU": 8, "GPU": 2})
    assert submit([JOB, tasks.FolderJob("other", str)] * 4, 4) == [1, 0, 1, 0]


@pytest.mark.parametrize(("nodes", "at_once"), [([HEAD], 3), ([GPU_NODE], None)])
def test_sweep_points_request_whole_gpus_by_default_and_while_there_is_none(describe, nodes, at_once):
    describe(*nodes, CPU=100, GPU=2)
    assert submit([JOB] * 3, at_once) == [1] * 3


@pytest.mark.parametrize(("free", "shares"), [(4, [1, 1, 1, 0.5, 0.5]), (3, [0.5] * 5)])
def test_actors_use_all_gpus_if_those_are_free(describe, monkeypatch, free, shares):
    def request(bundles, strategy):
        requested = [bundle["GPU"] for bundle in bundles]
        return SimpleNamespace(shares=requested, wait=lambda seconds: sum(requested) <= free)

    describe({"CPU": 8, "GPU": 4})
    module = sys.modules["ray.util.placement_group"]
    monkeypatch.setattr(module, "placement_group", request)
    monkeypatch.setattr(module, "remove_placement_group", lambda group: None)
    monkeypatch.setattr(placement.ActorPlacement, "_assign_bundles", lambda self: [])
    actors = placement.ActorPlacement(5, 1, "cuda", embedded=False)
    actors.reserve()
    assert actors._group.shares == shares
    assert actors.describe().endswith(f"{free} of 4 GPUs")


@pytest.mark.parametrize(
    ("visible", "count", "assigned", "selected"),
    [("", 4, [2], [2]), ("4,6,7", 3, ["6"], [1]), ("6", 1, ["6"], []), ("", 4, [], [])],
)
def test_a_process_selects_the_gpu_that_ray_has_assigned(monkeypatch, visible, count, assigned, selected):
    calls = []
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr("torch.cuda.device_count", lambda: count)
    monkeypatch.setattr("torch.cuda.set_device", calls.append)
    monkeypatch.setattr("ray.get_gpu_ids", lambda: assigned)
    select_assigned_gpu()
    assert calls == selected


@pytest.mark.parametrize("here", [False, True])
@pytest.mark.parametrize("cuda", [False, True])
def test_only_a_gpu_task_ends_its_process(monkeypatch, tmp_path, here, cuda):
    def describe_task(function, **options):
        return SimpleNamespace(remote=lambda *args: function._default_options.get("max_calls", 0))

    monkeypatch.setattr(ray.remote_function.RemoteFunction, "options", describe_task)
    monkeypatch.setattr(ray, "put", lambda piece: piece)
    max_calls, _ = tasks._submit(tasks.FolderJob("point", str, cuda=cuda), 0, tmp_path / "point", here, None, {})
    assert max_calls == cuda
