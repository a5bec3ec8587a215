"""Engines optimize the mean of the per-worker losses, and an incorrect ``workload.joins`` fails the run."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from tests.models import losses
from tests.models.losses import LOSSES
from tests.models.plain_loop import plain_loop

FILE = Path(str(losses.__file__))


def scenario(name: str, engine: str = "inline", **changes: Any) -> Scenario:
    loss, _ = LOSSES[name]
    return Scenario.from_dict(
        {
            "steps": 4,
            "dtype": "float64",
            "workload": {
                "name": "module",
                "model": f"{FILE}:model",
                "loss": f"{FILE}:{getattr(loss, '__name__', 'criterion')}",
                "dataset": f"{FILE}:data",
                "batch": 4,
                **changes,
            },
            "mesh": {"replicas": 3, "shards": 1},
            "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
            "engine": {"name": engine},
        }
    )


def trained(chosen: Scenario, task: Task) -> tuple[list[float], dict[str, torch.Tensor]]:
    with build_engine(chosen, build_job(chosen, task)) as engine:
        found = [float(outcome.report["train_loss"] or 0.0) for outcome in engine.steps(1, chosen.steps)]
        return found, engine.parameters()


def close(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> None:
    for key, x in one.items():
        torch.testing.assert_close(other[key], x, rtol=0, atol=1e-10)


@cache
def built(name: str) -> Task:
    return build_task(scenario(name))


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("name", LOSSES)
def test_workers_are_trained_on_the_mean_of_their_own_losses(name: str) -> None:
    params, expected, _ = plain_loop(scenario(name), built(name))
    for engine in ("inline", "stacked"):
        found, ours = trained(scenario(name, engine), built(name))
        assert found == pytest.approx(expected, abs=1e-10)
        close(params, ours)


@pytest.mark.slow
@pytest.mark.cover(8)
@pytest.mark.parametrize("name", LOSSES)
def test_the_word_that_batches_may_be_joined_is_held_against_what_they_are(name: str) -> None:
    joining = scenario(name, "stacked", joins=True)
    if LOSSES[name][1]:
        _, apart = trained(scenario(name), built(name))
        _, joined = trained(joining, build_task(joining))
        close(apart, joined)
        return
    with pytest.raises(SimdistError, match=r"workload.joins"):
        trained(joining, build_task(joining))


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        ("torch.nn:CrossEntropyLoss", r"class CrossEntropyLoss.*function"),
        (f"{FILE}:trained", r"parameters \(scale\).*workload\.loss: null"),
    ],
)
def test_what_is_no_function_of_output_and_target_is_refused(loss: str, message: str) -> None:
    with pytest.raises(InputError, match=message):
        build_task(scenario("sum", loss=loss))
