"""Batch-size scaling rules, gradual warmup and step decay."""

from __future__ import annotations

import pytest
import torch
from torch.optim.lr_scheduler import ChainedScheduler, LinearLR, MultiStepLR

from simdist._src.runs.builders import build_job, build_task
from simdist.errors import InputError
from tests.training.schedules.test_training_pass import Trained, close, scenario

TEACHER = {"name": "teacher", "rows": 4, "columns": 3, "batch": 2}
SGD = {"name": "sgd", "lr": 0.01, "weight_decay": 0.1}


@pytest.mark.slow
@pytest.mark.external
def test_the_recipe_of_goyal_et_al_equals_torch_schedulers():
    rates = {"scaling": "linear", "reference_batch": 2, "warmup": 3, "warmup_from": "unscaled"}
    rates |= {"shape": "step", "milestones": [5, 7]}
    run = Trained(scenario((2, 2), workload=TEACHER, optimizer=SGD, steps=9, lr_schedule=rates))
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.04)
    scheduler = ChainedScheduler([LinearLR(optimizer, 1 / 4, total_iters=3), MultiStepLR(optimizer, [5, 7])])
    for report in run.reports:
        assert report["lr"] == pytest.approx(optimizer.param_groups[0]["lr"], rel=1e-12)
        optimizer.step()
        scheduler.step()


@pytest.mark.parametrize(("schedule", "examples"), [("every_step", 24), ("diloco", 12), ("gossip", 12)])
@pytest.mark.parametrize(("scaling", "power"), [("linear", 1), ("sqrt", 0.5)])
def test_the_batch_is_that_of_one_optimizer_step(schedule, examples, scaling, power):
    rates = {"scaling": scaling, "reference_batch": 3}
    chosen = scenario((2, 2), workload=TEACHER, accumulate=3, schedule=schedule, lr_schedule=rates)
    job = build_job(chosen, build_task(chosen))
    for seen in (job, chosen.schedule.averages("shards", job)):
        assert seen.lr(job.rule, 1) == pytest.approx(0.01 * (examples / 3) ** power)


def test_a_parameter_server_steps_on_one_workers_batch():
    chosen = scenario((3, 1), workload=TEACHER, schedule="async_server")
    assert build_job(chosen, build_task(chosen)).batch_size == 2


def test_scaling_equals_raising_every_rate_including_that_of_weight_decay():
    def train(factor, **changes):
        muon = {"name": "muon", "lr": 0.01 * factor, "weight_decay": 0.1, "auxiliary": {"lr": 0.002 * factor}}
        return Trained(scenario((1, 2), workload=TEACHER, optimizer=muon, **changes)).params

    close(train(1, lr_schedule={"scaling": "linear", "reference_batch": 1}), train(4), 0)


@pytest.mark.parametrize(
    ("rates", "word"),
    [
        ({"scaling": "sqrt"}, "reference_batch"),
        ({"shape": "step"}, "milestones"),
        ({"shape": "cosine", "milestones": [3]}, "milestones"),
        ({"shape": "step", "milestones": [3], "decay_fraction": 0.5}, "decay_fraction"),
    ],
)
def test_incomplete_settings_are_rejected(rates, word):
    with pytest.raises(InputError, match=f"lr_schedule.*{word}"):
        scenario((1, 1), lr_schedule=rates)
