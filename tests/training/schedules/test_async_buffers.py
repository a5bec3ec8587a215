"""Mutable buffers under the schedules with a server: each trainer keeps its own, and evaluation uses their mean."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist._src.runs.builders import build_task
from simdist.workloads import ModuleWorkload
from tests.engines.events import trained
from tests.runs.resumed_runs import cut, same_run


class Net(nn.Module):
    """The statistics of the norm depend only on the data, and forward clamps the scale."""

    def __init__(self):
        super().__init__()
        self.norm, self.head = nn.BatchNorm1d(3), nn.Linear(3, 2)
        self.scale = nn.Parameter(torch.tensor([5.0, 0.5]))

    def forward(self, x):
        with torch.no_grad():
            self.scale.clamp_(max=2.0)
        return self.scale * self.head(self.norm(x))


def make_data():
    x = torch.randn(96, 3, generator=torch.Generator().manual_seed(0)) + 3
    return TensorDataset(x, (x[:, 0] > 3).long())


def scenario(schedule, steps, **changes):
    workload = ModuleWorkload(
        model=Net, loss="torch.nn.functional:cross_entropy", dataset=make_data, validation=make_data, batch=4
    )
    data = {"steps": steps, "workload": workload, "mesh": {"replicas": 3}, "optimizer": {"name": "sgd", "lr": 0.01}}
    return simdist.Scenario.from_dict(data | {"schedule": schedule} | changes)


LOCAL = {"name": "async_local_sgd", "every": 2, "grace_period": "1h", "outer": {"lr": 1, "momentum": 0}}


@pytest.mark.parametrize(("schedule", "steps", "trainers"), [("async_server", 8, [1, 2]), (LOCAL, 4, [0, 1, 2])])
def test_the_final_model_has_the_mean_of_the_trainers_statistics(schedule, steps, trainers):
    chosen = scenario(schedule, steps)
    found, task = trained(chosen).params, build_task(chosen)
    norms = [nn.BatchNorm1d(3) for _ in trainers]
    for norm, worker in zip(norms, trainers, strict=True):
        for step in range(1, 5):
            norm(task.batch(worker, step)[0])
    for name in ("running_mean", "running_var"):
        torch.testing.assert_close(found[f"norm.{name}"], torch.stack([getattr(norm, name) for norm in norms]).mean(0))
    assert found["norm.num_batches_tracked"] == 4
    assert found["scale"].tolist() == pytest.approx([2.0, 0.5], abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "shards"), [("async_server", 1), (LOCAL | {"grace_period": 0}, 2)])
def test_resume_gives_the_same_model(schedule, shards, tmp_path):
    changes = {"mesh": {"replicas": 3, "shards": shards}, "checkpoint": {"every": 1, "keep": 9}}
    whole = simdist.run(scenario(schedule, 5, **changes), tmp_path / "whole", progress=False)
    resumed = simdist.resume(cut(whole.folder, "cut", 3), progress=False)
    same_run(whole.folder, resumed.folder)
    torch.testing.assert_close(dict(resumed.parameters), dict(whole.parameters), rtol=0, atol=0)


def test_swa_recomputes_statistics_for_a_model_that_clamps_a_parameter():
    params = trained(scenario({"name": "diloco", "every": 2}, 4, evaluation={"swa": {"start": 1}})).params
    assert params["norm.running_mean"].tolist() == pytest.approx([3, 3, 3], abs=0.5)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["async_server", "gradient_coding"])
def test_a_server_with_all_training_features_resumes_exactly(schedule, tmp_path):
    changes = {"accumulate": 2, "clip_grad_norm": 1, "precision": {"param_dtype": "bfloat16"}}
    chosen = scenario(schedule, 4, evaluation={"swa": {"start": 1}}, checkpoint={"every": 2}, **changes)
    whole = simdist.run(chosen, tmp_path / "whole", settings={"workload.partition": "iid"}, progress=False)
    same_run(whole.folder, simdist.resume(cut(whole.folder, "cut", 2), progress=False).folder)
    assert whole.parameters["norm.running_mean"].tolist() == pytest.approx([3, 3, 3], abs=0.5)
