"""Models that use their weights in unusual ways train as in a plain PyTorch loop, or are rejected before the run."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from tests.models import whole
from tests.models.plain_loop import plain_loop
from tests.models.whole import MODELS

FILE = Path(str(whole.__file__))
CROSS_ENTROPY = "torch.nn.functional:cross_entropy"


def scenario(model: str, mesh: tuple[int, int] = (2, 1), engine: str = "inline", **changes: Any) -> Scenario:
    workload = {"loss": CROSS_ENTROPY, "dataset": f"{FILE}:data", "batch": 3, "validation_batches": 1, **changes}
    return Scenario.from_dict(
        {
            "steps": 4,
            "dtype": "float64",
            "workload": {"name": "module", "model": f"{FILE}:{model}", **workload},
            "mesh": {"replicas": mesh[0], "shards": mesh[1]},
            "optimizer": {"name": "adamw", "lr": 0.02, "weight_decay": 0.3},
            "engine": {"name": engine},
        }
    )


@cache
def built(model: str) -> Task:
    return build_task(scenario(model))


def as_the_plain_loop(model: str, mesh: tuple[int, int], **changes: Any) -> None:
    task = None if changes else built(model)
    params, losses, _ = plain_loop(scenario(model, mesh, **changes), task)
    # a loss that looks at the weights sees the module that was made last
    task = task or build_task(scenario(model, mesh, **changes))
    for engine in ("inline", "stacked"):
        chosen = scenario(model, mesh, engine, **changes)
        with build_engine(chosen, build_job(chosen, task)) as running:
            ours = [float(outcome.report["train_loss"] or 0.0) for outcome in running.steps(1, chosen.steps)]
            found = running.parameters()
        assert ours == pytest.approx(losses, abs=1e-10)
        assert found.keys() == params.keys() | task.buffers().keys()
        for key, x in params.items():
            torch.testing.assert_close(found[key], x, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("mesh", [(2, 1), (1, 2)], ids=str)
@pytest.mark.parametrize("name", MODELS)
def test_training_matches_a_plain_loop(name: str, mesh: tuple[int, int]) -> None:
    as_the_plain_loop(f"model{list(MODELS).index(name)}", mesh)


@pytest.mark.slow
def test_loss_with_weight_penalty_and_criterion_matches_a_plain_loop() -> None:
    # one worker, as the plain loop has a module for each, and the loss looks at one
    as_the_plain_loop("model0", (1, 1), loss=f"{FILE}:penalised")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": "from_data"}, r"changes.*'blocks\.0\.bias'.*initialization"),
        ({"model": "scaled_rows"}, "max_norm=1.0, .* expected max_norm=None"),
        ({"model": "warmed"}, r"'Warmed\.steps'.*register_buffer"),
        ({"model": "by_numpy"}, "generator, 'rng'"),
        ({"model": "by_random"}, "generator, 'rng'"),
        ({"model": "two", "loss": f"{FILE}:of_both"}, r"raised .*eval mode"),
    ],
    ids=str,
)
def test_unsupported_models_are_rejected(changes: dict[str, str], message: str) -> None:
    with pytest.raises(InputError, match=message):
        build_task(scenario(**changes))
