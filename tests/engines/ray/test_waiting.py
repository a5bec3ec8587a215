"""A long wait for Ray says what it is for, quotes Ray, and ends if a node starts no process."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest
import ray

from simdist._src.engines.ray import cluster, placement, tasks, waiting
from simdist._src.engines.ray.address import RayHead
from simdist._src.engines.ray.internals import find_private
from simdist.errors import InputError

CRASH = "[2027-01-04 14:01:40,544 E 10 10] (raylet) worker_pool.cc:660: The worker process({}) is dead."


@pytest.fixture
def clock(monkeypatch):
    """The clock of all waits, whose attribute ``now`` a test sets."""
    clock = Mock(now=1000.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(waiting, "time", clock)
    monkeypatch.setattr(waiting, "_reports", waiting.deque())
    return clock


def report(*lines, pid="raylet"):
    with waiting.collect_reports():
        find_private("ray._private.worker:print_to_stdstream")({"pid": pid, "lines": lines}, ignore_prefix=False)


def test_a_wait_is_announced_once_with_each_kind_of_report(clock, capsys):
    report("from an earlier wait")
    clock.now += 100
    wait = waiting.Wait(lambda: "the actors")
    report("Traceback (most recent call last):", '  File "worker.py"', "uv: not found", CRASH.format(1))
    report("a task's own output", pid=17)
    clock.now += waiting.NOTICE_SECONDS - 1
    wait.announce_if_long()
    assert not capsys.readouterr().err
    clock.now += 1
    wait.announce_if_long()
    report(CRASH.format(2))
    wait.announce_if_long()
    announcement, *reports = capsys.readouterr().err.splitlines()
    assert "the actors" in announcement
    assert [line.split(": ", 2)[2] for line in reports] == ["uv: not found", "The worker process(1) is dead."]


@pytest.mark.parametrize(
    ("has_started", "answers", "is_announced", "ends"),
    [(True, False, False, False), (False, True, True, False), (False, False, True, True)],
    ids=["training", "busy cluster", "broken node"],
)
def test_tasks_give_up_only_on_a_broken_node(clock, monkeypatch, capsys, has_started, answers, is_announced, ends):
    monkeypatch.setattr(tasks, "describe_free_resources", str)
    monkeypatch.setattr(tasks, "submit_to_each_node", lambda function: {"good": "10.0.0.2", "other": "10.0.0.3"})
    monkeypatch.setattr(ray, "wait", lambda probes, **options: (probes, []) if answers else (probes[:1], probes[1:]))
    silence = tasks._Silence([tasks._RunningCall(tasks.FolderJob("seed=0", str), 0, None, has_started=has_started)])
    report("uv: not found")
    clock.now += waiting.START_SECONDS - 1
    silence.check()
    assert ("seed=0" in capsys.readouterr().err) == is_announced
    clock.now += 1
    with pytest.raises(InputError, match=r"(?s)which 10\.0\.0\.3 .*uv: not found") if ends else nullcontext():
        silence.check()


@pytest.mark.parametrize(
    ("command", "answers", "expected"),
    [(None, [True], [False]), (["uv", "run"], [True, False], [False]), (["uv", "run"], [True, True], [False, True])],
)
def test_workers_start_through_uv_only_if_all_nodes_have_it(monkeypatch, tmp_path, command, answers, expected):
    uses_uv = []
    is_enabled = partial(find_private, "ray._private.ray_constants:RAY_ENABLE_UV_RUN_RUNTIME_ENV")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("os.environ", {})
    monkeypatch.setattr("ray._private.runtime_env.uv_runtime_env_hook._get_uv_run_cmdline", lambda: command)
    monkeypatch.setattr(ray, "is_initialized", bool)
    for name in ("stop_instance", "disconnect"):
        monkeypatch.setattr(cluster, name, Mock())
    monkeypatch.setattr(cluster, "find_head", partial(RayHead, loopback=False))
    monkeypatch.setattr(cluster, "ask_each_node", lambda function: answers)
    monkeypatch.setattr(cluster, "_attach", lambda head, env: uses_uv.append(is_enabled()))
    cluster.connect("head:1", 1)
    assert uses_uv == expected


@pytest.mark.parametrize(("free", "share"), [([{"CPU": 2}, {}], 0.5), ([{"CPU": 8}], 1), ([{}], 1)])
def test_default_actors_share_what_another_job_has_left_since(monkeypatch, free, share):
    monkeypatch.setattr(placement, "list_free_resources", lambda: free)
    actors = placement.ActorPlacement(4, 1, "cpu", embedded=False, squeeze=True)
    assert actors._fit_free_cpus({"num_cpus": 1}) == {"num_cpus": share}


@pytest.mark.parametrize(("held", "fits"), [(0, True), (1, False)])
def test_a_point_with_actors_does_not_count_on_the_cpus_of_another_job(monkeypatch, held, fits):
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"CPU": 4})
    monkeypatch.setattr(tasks.ClusterGrowth, "max_cpus", lambda growth: 0)
    point = tasks.FolderJob("point", str, actors=2)
    assert tasks._can_submit(point, [point], None, held) == fits
