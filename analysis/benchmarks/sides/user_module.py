"""A scenario that trains the benchmark decoder as a user-supplied ``nn.Module`` with a mean loss."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from analysis.benchmarks.sides.modules import Decoder
from simdist import Scenario
from simdist._src.models.byte_gpt import ByteGPTTask
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.runs.scenario import MeshSettings
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.workloads import ByteGPT, ModuleWorkload

SMALL = ByteGPT(width=16, depth=1, heads=2, context=8, batch=1, validation_batches=1)
FULL = ByteGPT(width=128, depth=5, heads=4, context=64, batch=8, validation_batches=1)


def _task(settings: ByteGPT) -> ByteGPTTask:
    return settings.build(0, torch.float32, torch.device("cpu"))


def full_model() -> nn.Module:
    """Return the full-size decoder used by the step-time cases."""
    return Decoder(_task(FULL))


def small_model() -> nn.Module:
    """Return the small decoder used by smoke tests."""
    return Decoder(_task(SMALL))


def _windows(settings: ByteGPT) -> TensorDataset:
    length, count = settings.context + 1, 20_000
    text: Tensor = torch.tensor(load_corpus("stdlib").training.tokens.numpy()[: count * length]).long()
    return TensorDataset(text.unflatten(0, (count, length)))


def full_data() -> TensorDataset:
    """Return text windows from the source of Python's standard library."""
    return _windows(FULL)


def small_data() -> TensorDataset:
    """Return short text windows for smoke tests."""
    return _windows(SMALL)


def scenario() -> Scenario:
    return Scenario(
        name="benchmark",
        steps=9,
        workload=ModuleWorkload(model=full_model, loss=None, dataset=full_data, batch=8, validation_batches=1),
        mesh=MeshSettings(replicas=1, shards=16),
        optimizer=AdamW(lr=1e-3),
        network=Star(bandwidth="1Gbit/s", latency="100us"),
    )
