"""Layers with running statistics under mixed precision, which casts parameters and inputs but not buffers."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist.errors import InputError
from simdist.workloads import ModuleWorkload
from tests.runs.test_final_model import make_data
from tests.runs.test_final_model import scenario as with_buffers
from tests.training.schedules.test_training_pass import scenario


class Checkpointed(nn.Sequential):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


def around(norm):
    return nn.Sequential(nn.Embedding(7, 4), nn.Conv1d(5, 4, 1, bias=False), norm, nn.Flatten(), nn.Linear(16, 7))


def batch_norm():
    return around(nn.BatchNorm1d(4))


def frozen_batch_norm():
    return around(nn.BatchNorm1d(4).eval())


def checkpointed_batch_norm():
    return around(Checkpointed(nn.BatchNorm1d(4)))


def instance_norm():
    return around(nn.InstanceNorm1d(4, affine=True, track_running_stats=True))


def train(chosen):
    with build_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        *_, last = engine.steps(1, chosen.steps)
        return engine.parameters(), last.report


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("model", [batch_norm, frozen_batch_norm, checkpointed_batch_norm, instance_norm])
@pytest.mark.parametrize(
    ("dtype", "param_dtype"), [("float32", "bfloat16"), ("float32", "float16"), ("float64", "bfloat16")]
)
def test_mixed_precision_is_close_to_full_and_keeps_buffer_dtypes(model, dtype, param_dtype):
    workload = ModuleWorkload(model=model, loss="torch.nn.functional:cross_entropy", dataset=make_data, batch=4)
    common = {"workload": workload, "dtype": dtype, "optimizer": {"name": "sgd", "lr": 0.05}, "steps": 2}
    mixed = scenario((1, 2), precision={"param_dtype": param_dtype, "loss_scale": 256}, **common)
    (found, report), (expected, exact) = train(mixed), train(scenario((1, 2), **common))
    torch.testing.assert_close(found, expected, rtol=0, atol=0.01)
    assert report["val_loss"] == pytest.approx(exact["val_loss"], rel=0.03)
    assert report["val_loss"] != exact["val_loss"]
    assert plan(mixed).memory.known


def test_a_model_that_mixes_buffers_into_its_activations_is_rejected_with_the_key():
    with pytest.raises(InputError, match=r"precision\.param_dtype: got 'bfloat16'"):
        train(with_buffers(precision={"param_dtype": "bfloat16"}))
