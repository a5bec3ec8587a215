"""The buckets of a job share few process groups, in the order and with the memory that a scenario assumes."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.extras.real_jobs import build_optimizer, collectives
from simdist._src.extras.real_jobs.backward_overlap import copy_groups
from simdist._src.extras.real_jobs.buckets import assign_by_unit
from simdist._src.extras.real_jobs.collectives import AxisGroups
from simdist._src.runs.scenario.loading import override
from tests.extras.real_jobs.overlap_checks import Model

SCENARIO = simdist.Scenario(
    steps=3,
    workload={"name": "teacher"},
    mesh={"replicas": 2},
    optimizer={"name": "sgd", "lr": 0.1},
    overlap="dataflow",
)


@pytest.fixture
def mesh():
    """Rank 0 of two replicas with two shards, whose collectives do nothing."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    yield init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def skip_replica_checks(monkeypatch):
    monkeypatch.setattr("simdist._src.extras.real_jobs.step_checks.is_check_due", lambda count: False)


def build_step(scenario, mesh):
    model = Model(recomputes=False)
    for module in (*model.blocks, model) if scenario.mesh.shards > 1 else ():
        fully_shard(module, mesh=mesh["shard"])
    optimizer, _ = build_optimizer(scenario, model, replicas=mesh["replicate"])

    def take_step():
        model(torch.arange(4)).sum().backward()
        optimizer.step()

    return take_step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "added"),
    [
        ({}, 2),
        ({"mesh.shards": 2}, 4),
        ({"mesh.shards": 2, "overlap.buckets": 3}, 4),
        ({"overlap.communicators": 5, "overlap.buckets": 3}, 3),
        ({"overlap.buckets": 1}, 0),
        ({"schedule": {"name": "diloco", "every": 3}}, 0),
    ],
    ids=str,
)
def test_a_plan_counts_the_groups_that_the_job_adds(mesh, settings, added):
    scenario = override(SCENARIO, settings)
    before = len(dist.distributed_c10d._world.pg_map)
    build_step(scenario, mesh)()
    assert len(dist.distributed_c10d._world.pg_map) - before == added
    assert plan(scenario).memory.reserved() == pytest.approx(added * 0.6e9, abs=1e7)


def test_only_the_members_of_a_group_take_part_in_copying_it(mesh):
    """The ranks of other groups copy their own at the same time, so a barrier of all ranks would mix them up."""
    with patch.object(dist, "new_group", wraps=dist.new_group) as new_group:
        copy_groups(AxisGroups({"replicas": mesh["replicate"].get_group()}), 2, torch.device("cpu"))
    calls = [(call.args[0], call.kwargs["use_local_synchronization"]) for call in new_group.call_args_list]
    assert calls == [([0, 2], True)] * 2


def test_an_exchange_waits_for_the_previous_one_on_its_group(mesh, monkeypatch):
    take_step = build_step(override(SCENARIO, {"overlap.buckets": 4}), mesh)
    take_step()
    take_step()
    events = []
    groups = []

    def start(message, group):
        if group is mesh["replicate"].get_group():
            return [], message.sent
        bucket = len(groups)
        groups.append(group)
        events.append(f"send{bucket}")
        return [SimpleNamespace(wait=lambda: events.append(f"wait{bucket}"))], message.sent

    monkeypatch.setattr(collectives, "_start_collective", start)
    take_step()
    assert " ".join(events) == "send0 send1 wait0 send2 wait1 send3 wait2 wait3"
    assert list(map(groups.index, groups)) == [0, 1, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sharded", "count", "expected"),
    [((), 4, [3, 2, 2, 1, 1, 0, 0]), ((), 16, [12, 10, 8, 6, 4, 2, 0]), ((1, 5), 3, [2, 1, 2, 2, 2, 0, 2])],
)
def test_a_bucket_holds_whole_units(mesh, sharded, count, expected):
    model = Model(recomputes=False)
    for index in sharded:
        fully_shard(model.blocks[index], mesh=mesh["shard"])
    buckets = assign_by_unit(model, count)
    for kind in ("weight", "bias"):
        assert [buckets[f"blocks.{index}.0.{kind}"] for index in range(7)] == expected
