"""Stochastic weight averaging against ``torch.optim.swa_utils``, and parameter averages of independent replicas."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, update_bn

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist.errors import InputError
from tests.runs import test_final_model as saved
from tests.training.schedules.test_training_pass import Trained, close, scenario

TEACHER = {"name": "teacher", "rows": 5, "columns": 4}
SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.5}
SWA = {"start": 2, "every": 2, "norm_batches": 2}


def make_model():
    return nn.Sequential(nn.Embedding(7, 3), nn.Flatten(), nn.BatchNorm1d(15), nn.Linear(15, 7))


def with_batch_norm(mesh, **changes):
    workload = saved.scenario(make_model).workload.model_copy(update={"split": {}})
    return scenario(mesh, workload=workload, optimizer=SGD, **{"steps": 7} | changes)


@pytest.mark.external
@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", [(1, 1), (1, 2), (2, 1)], ids=str)
def test_the_model_and_its_statistics_equal_those_of_swa_utils(mesh, engine):
    chosen = with_batch_norm(mesh, evaluation={"swa": SWA, "every": 1}, engine={"name": engine})
    task = build_task(chosen)
    model = make_model().double()
    model.load_state_dict(task.initial(), strict=False)
    optimizer, average = torch.optim.SGD(model.parameters(), 0.1, 0.5), AveragedModel(model)
    for step in range(1, 8):
        optimizer.zero_grad()
        for tokens, targets in (task.batch(slot, step) for slot in range(chosen.workers)):
            (nn.functional.cross_entropy(model(tokens), targets) / chosen.workers).backward()
        optimizer.step()
        if step % 2 == 0:
            average.update_parameters(model)
    update_bn([task.batch(slot, step) for slot in range(chosen.workers) for step in (1, 2)], average)
    with build_engine(chosen, build_job(chosen, task)) as running:
        *_, last = running.steps(1, 7)
        found = running.parameters()
    expected = {name: x for name, x in average.module.state_dict().items() if x.is_floating_point()}
    close({name: found[name] for name in expected}, expected)
    [(_, (tokens, targets))] = task.validation
    loss = nn.functional.cross_entropy(average.eval()(tokens), targets)
    assert last.report["val_loss"] == pytest.approx(loss.item(), rel=1e-10)


def train(tmp_path, name, **changes):
    chosen = scenario((2, 2), workload=TEACHER, optimizer=SGD, steps=6, **changes)
    return simdist.run(chosen, tmp_path / name, progress=False)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("average", [{"ema": 0.6}, {"swa": SWA}], ids=["ema", "swa"])
@pytest.mark.parametrize(
    "schedule",
    [{"name": "local_sgd", "every": 1}, {"name": "gossip", "graph": "complete", "order": "adapt_combine"}],
    ids=["local_sgd", "gossip"],
)
def test_replicas_that_always_synchronize_each_keep_the_synchronous_average(tmp_path, schedule, average):
    each = train(tmp_path, "each", schedule=schedule, evaluation=average | {"of": "each"})
    synchronous = train(tmp_path, "synchronous", evaluation=average)
    assert each.summary["final_val_loss"] == pytest.approx(synchronous.summary["final_val_loss"], rel=1e-10)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("schedule", ["every_step", {"name": "diloco", "every": 2}, {"name": "lookahead", "every": 2}])
def test_the_average_is_the_mean_of_the_models_that_a_run_without_it_has(schedule):
    common = {"workload": TEACHER, "steps": 7, "schedule": schedule}
    plain, averaged = Trained(scenario((2, 2), **common)), Trained(scenario((2, 2), evaluation={"swa": SWA}, **common))
    assert averaged.losses == plain.losses
    close(averaged.after[0], plain.after[0])
    close(averaged.params, {name: sum(plain.after[i][name] for i in (1, 3, 5)) / 3 for name in plain.params})
    steps = [any(op.purpose == "averages" for wave in ops for op in wave) for ops in plan(averaged.scenario).ops]
    assert steps == [False, False, False, True, False, True, False]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["every_step", "gossip"])
def test_the_saved_model_has_the_reported_loss_and_a_resume_keeps_its_bits(tmp_path, schedule):
    chosen = saved.scenario(mesh={"replicas": 2, "shards": 2}, steps=6, schedule=schedule, evaluation={"swa": SWA})
    whole = simdist.run(chosen, tmp_path / "whole", progress=False)
    saved.check_model(whole)
    simdist.run(chosen, tmp_path / "cut", progress=False, on_step=lambda row: row["step"] == 3)
    assert simdist.resume(tmp_path / "cut", progress=False).summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"evaluation": {"swa": {}, "ema": 0.5}}, "evaluation.ema"),
        ({"evaluation": {"swa": {}}, "schedule": "async_local_sgd"}, "evaluation.swa"),
        ({"evaluation": {"ema": 0.5}, "schedule": "async_local_sgd"}, "evaluation.ema"),
    ],
)
def test_averages_that_cannot_be_kept_are_rejected(changes, key):
    with pytest.raises(InputError, match=f"{key}: got"):
        scenario((2, 1), **changes)
