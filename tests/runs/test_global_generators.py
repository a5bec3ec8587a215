"""Runs neither depend on nor modify the global random generators of torch, NumPy and Python."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
import rich.style  # noqa: F401 - draws a number when it is imported
import torch

from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.recorder import params_sha256
from simdist._src.worker.codecs import codec_named
from tests.engines.test_checkpoint_state import scenario
from tests.models.catalogue import MODELS
from tests.models.test_invariants import WORKLOADS
from tests.training.aggregation.catalogue import CATALOGUE as COMPRESSIONS
from tests.training.optimizers.catalogue import CASES, Case
from tests.worker.codecs.catalogue import CATALOGUE as CODECS
from tests.worker.codecs.noises import seeded, spread


def state() -> list[Any]:
    numbers = np.random.get_state()  # noqa: NPY002 - the global state is what this is about
    return [torch.get_rng_state().tolist(), str(numbers), random.getstate()]


def disturb(seed: int) -> None:
    torch.manual_seed(seed)
    np.random.seed(seed)  # noqa: NPY002
    random.seed(seed)


def trained(scenario: Scenario) -> tuple[list[float], str]:
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        losses = [float(outcome.report["train_loss"] or 0.0) for outcome in engine.steps(1, scenario.steps)]
        return losses, params_sha256(engine.parameters())


def same_whatever_the_generators_hold(scenario: Scenario) -> None:
    found = []
    for seed in (1, 2):
        disturb(seed)
        before = state()
        found.append(trained(scenario))
        assert state() == before
    assert found[0] == found[1]


#: each workload on one engine or the other in turn
IN_TURN = [(name, ("inline", "stacked")[at % 2]) for at, name in enumerate(WORKLOADS)]


@pytest.mark.slow
@pytest.mark.cover(6)
@pytest.mark.parametrize(("name", "engine"), IN_TURN)
def test_workloads_draw_from_keyed_streams_alone(name: str, engine: str) -> None:
    workload = WORKLOADS[name]
    same_whatever_the_generators_hold(
        Scenario.model_validate(
            {
                "steps": 2,
                "workload": workload,
                "mesh": {"replicas": 2, "shards": 1},
                "optimizer": {"name": "adamw", "lr": 0.01},
                "engine": {"name": engine},
                "evaluation": {"every": 1},
            }
        )
    )


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_users_models_draw_what_their_place_says(name: str) -> None:
    """Dropout, shuffling and random crops are drawn from the global generators, which are set for them and set back."""
    same_whatever_the_generators_hold(MODELS[name].scenario((2, 1), steps=2, evaluation={"every": 1}))


@pytest.mark.slow
@pytest.mark.cover(10)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_rules_draw_from_keyed_streams_alone(case: Case) -> None:
    """Whoever draws from a global generator moves it on."""
    before = state()
    trained(scenario(optimizer=case.rule, steps=2))
    assert state() == before


@pytest.mark.slow
def test_codecs_and_compressions_draw_from_keyed_streams_alone() -> None:
    before = state()
    for codec in CODECS:
        codec_named(codec).round_trip(spread(3, 50), seeded())
        assert state() == before, codec
    for name, stated in COMPRESSIONS.items():
        trained(scenario(compression={"replicas": stated.method}, steps=2))
        assert state() == before, name
