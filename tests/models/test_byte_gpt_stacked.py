"""The stacked loss of the byte-level GPT matches the plain loss of each worker."""

from __future__ import annotations

import pytest
import torch

from simdist._src.models.byte_gpt import ByteGPTTask
from simdist._src.models.byte_gpt_stacked import StackedByteGPTLoss
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.program.random import normal
from simdist.workloads import ByteGPT

CPU = torch.device("cpu")
SHAPE = {"width": 12, "depth": 2, "heads": 2, "context": 5, "batch": 2, "hidden": 7, "validation_batches": 3}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("mlp", ["swiglu", "relu2"])
def test_losses_and_gradients_match_autograd_on_each_worker(mlp, workers):
    task = ByteGPT(**SHAPE, mlp=mlp).build(0, torch.float64, CPU)
    params = {
        name: (x + 0.3 * normal((workers, *x.shape), 0, name)).requires_grad_() for name, x in task.initial().items()
    }
    tokens = torch.stack([task.batch(worker, 1)[0] for worker in range(workers)])
    expected = torch.stack([task.loss({k: x[i] for k, x in params.items()}, (tokens[i],)) for i in range(workers)])
    found = task.make_stacked_loss(None)(params, (tokens,))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
    gradients = [torch.autograd.grad(losses.sum(), list(params.values())) for losses in (found, expected)]
    torch.testing.assert_close(*gradients, rtol=0, atol=1e-12)


@pytest.mark.slow
def test_bfloat16_and_subclasses_use_the_plain_loss():
    class Changed(ByteGPTTask):
        """A model that may override ``loss``."""

    task = ByteGPT(**SHAPE).build(0, torch.float32, CPU)
    assert task.make_stacked_loss(torch.bfloat16) is None
    task.__class__ = Changed
    assert task.make_stacked_loss(None) is None


def test_only_the_stacked_engine_uses_it_and_agrees_with_inline(monkeypatch):
    plain_call, calls = StackedByteGPTLoss.__call__, []

    def call(self, params, batch):
        calls.append(len(batch[0]))
        return plain_call(self, params, batch)

    def train(**engine):
        scenario = Scenario(
            steps=1,
            dtype="float64",
            accumulate=2,
            workload=ByteGPT(**SHAPE),
            mesh={"shards": 3},
            optimizer={"name": "sgd", "lr": 0.1},
            wire={"grads": "fp32"},  # A lossy codec needs each worker's gradient.
            engine={"threads": 1, **engine},
        )
        with build_engine(scenario, build_job(scenario, build_task(scenario))) as running:
            (outcome,) = running.steps(1, 1)
            return outcome.report, running.parameters()

    monkeypatch.setattr(StackedByteGPTLoss, "__call__", call)
    monkeypatch.setattr("simdist._src.engines.cohort.stacked.VALIDATION_ELEMENTS", 2 * 8 * 6)
    expected = train(name="inline")
    assert not calls
    torch.testing.assert_close(train(name="stacked", chunk=2), expected, rtol=0, atol=1e-8)
    # Two micro-batches for each chunk of workers, then three validation batches in two passes.
    assert calls == [2, 2, 1, 1, 2, 1]
