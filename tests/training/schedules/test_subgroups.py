"""Collectives among a subset of the replicas."""

from typing import ClassVar

import pytest
import torch

from simdist._src.base.errors import ProgramError
from simdist._src.engines.inline import inline_worker
from simdist.program import MeshShape
from simdist.schedules import Program, Schedule
from tests.training.schedules.subgroup_runs import run, scenario


class Among(Schedule):
    """Replicas 0, 2 and 3 sum their worker indices."""

    name: str = "among"
    uniform: ClassVar[bool] = False

    def program(self, job):
        return AmongProgram()


class AmongProgram(Program):
    async def start(self, worker):
        return None

    async def step(self, worker, state, step):
        if worker.mesh.replicas.index == 1:
            return state, {}
        mesh = worker.among([3, 0, 2]).labelled("test", "x", "grads").mesh
        x = torch.full((300,), float(worker.index), dtype=torch.float64)
        assert (await mesh.replicas.sum(x))[0] == 10 + 3 * mesh.shards.index
        gathered = await mesh.measuring().workers.all_gather(x[:1], -1)
        assert gathered.tolist() == [0, 1, 4, 5, 6, 7]
        assert mesh.workers.share(gathered, -1).tolist() == [worker.index]
        return state, {"train_loss": 0.0}

    async def parameters(self, worker, state):
        return None


@pytest.mark.slow
def test_a_subgroup_costs_what_a_mesh_of_its_size_does(tmp_path):
    finished = run(scenario(Among(), shards=2, steps=1), tmp_path / "run")
    columns = finished.ledger[["axis", "group_size", "sent_bytes_total"]]
    assert columns.values.tolist() == [["replicas", 3, 2 * 2 * 2400]] * 2
    assert finished.summary["bottleneck_bytes_per_step"] == 2 * 2 * 2 * 2400
    # A ring of three takes four rounds of a third of the payload; each route has two links.
    assert finished.summary["simulated_seconds"] == pytest.approx(4 * (800 * 8 / 1e6 + 2e-3))
    retimed = finished.retime(bandwidth="2Mbit/s")[0]
    assert retimed.summary["simulated_seconds"] == pytest.approx(4 * (800 * 8 / 2e6 + 2e-3))


def test_a_nested_subgroup_is_given_by_ranks_in_its_parent():
    worker = inline_worker(MeshShape(5, 2), 7, seed=0)
    mesh = worker.among([1, 3, 4]).among([1, 2]).mesh
    assert [(axis.name, axis.size, axis.index) for axis in (mesh.replicas, mesh.workers)] == [
        ("replicas[3,4]", 2, 0),
        ("workers[3,4]", 4, 1),
    ]
    assert worker.among(range(5)) is worker


@pytest.mark.parametrize("replicas", [[1, 2], [0, 0], [0, 3], [-1, 0], []])
def test_a_subgroup_must_be_distinct_replicas_that_include_the_caller(replicas):
    with pytest.raises(ProgramError, match="subgroup"):
        inline_worker(MeshShape(3, 1), 0, seed=0).among(replicas)
