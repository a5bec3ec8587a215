"""Every optimizer, compressor and codec trains in bfloat16 and ends close to its float32 result."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.training.optimizers import optimizers
from tests.engines.needs import NEEDS
from tests.training.aggregation.catalogue import CATALOGUE
from tests.worker.codecs.catalogue import FIXED_LENGTH_NAMES

#: a number of 8 significant bits is off by 0.4 % at most, and the loss is one such
_NEAR = 0.02


def trained(dtype: str, engine: str, **changes: Any) -> tuple[list[float], dict[str, torch.Tensor]]:
    scenario = Scenario.from_dict(
        {
            "steps": 3,
            "dtype": dtype,
            "workload": {"name": "teacher", "rows": 12, "columns": 8, "spectrum": 0.5},
            "mesh": {"replicas": 2, "shards": 2},
            "optimizer": {"name": "adamw", "lr": 0.02},
            "engine": {"name": engine},
            **changes,
        }
    )
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as run:
        losses = [float(outcome.report["train_loss"]) for outcome in run.steps(1, 3)]
        return losses, run.parameters()


def near_single_precision(engine: str, **changes: Any) -> None:
    losses, params = trained("bfloat16", engine, **changes)
    assert {x.dtype for x in params.values()} == {torch.bfloat16}
    assert losses == pytest.approx(trained("float32", engine, **changes)[0], rel=_NEAR)


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("rule", sorted(optimizers.names()))
def test_every_optimizer_trains_in_bfloat16(rule: str, engine: str) -> None:
    near_single_precision(engine, optimizer={"name": rule, "lr": 0.02, **NEEDS.get(rule, {})})


@pytest.mark.slow
@pytest.mark.cover(6)
@pytest.mark.parametrize("key", CATALOGUE)
def test_every_compression_trains_in_bfloat16(key: str) -> None:
    method = CATALOGUE[key].method
    settings = {"name": method.name, **method.model_dump(mode="json")}
    near_single_precision("stacked", compression=dict.fromkeys(method.axes, settings))


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize("codec", sorted(FIXED_LENGTH_NAMES))
def test_every_codec_trains_in_bfloat16(codec: str) -> None:
    near_single_precision("stacked", wire={"grads": codec})
