"""Typical user code, which must pass ``mypy --strict`` and pyright without the pydantic plugin."""

from __future__ import annotations

from typing import Any, assert_type

import torch
from torch import Tensor, nn

import simdist
from simdist import (
    CheckpointSettings,
    CompressionSettings,
    ComputeSettings,
    EngineSettings,
    LearningRate,
    MeshSettings,
    Scenario,
    WireSettings,
)
from simdist._src.base.settings.units import Rate
from simdist.codecs import Codec, Noise, Payload
from simdist.network import Star, Topology
from simdist.optimizers import AdamW, OrthDion, Rule
from simdist.workloads import ByteGPT, ModuleWorkload


class Mine(Codec):
    """A codec with a setting."""

    name = "mine"
    levels: int = 127

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        """Quantize each element to eight bits."""
        return ((x * self.levels).to(torch.int8),)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        """Dequantize the payload."""
        return payload[0].to(dtype) / self.levels


class Slow(Star):
    """A network with a custom rate setting."""

    uplink: Rate = 1e6


def net() -> nn.Module:
    """Return a model."""
    return nn.Linear(2, 2)


def data() -> torch.utils.data.TensorDataset:
    """Return a dataset."""
    return torch.utils.data.TensorDataset(torch.zeros(9, 2), torch.zeros(9, dtype=torch.long))


def study() -> simdist.Study:
    """Pass settings as strings, names, sections and objects, and use the return values."""
    scenario = Scenario(
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=MeshSettings(replicas=2),
        optimizer=OrthDion(lr=0.02, rank=16, auxiliary=AdamW(lr=1e-3)),
        wire=WireSettings(params="bf16", grads=Mine(levels=3)),
        network=Star(bandwidth="100Mbit/s", latency="20us"),
        compute=ComputeSettings(device="cpu-core", memory="80GB"),
        checkpoint=CheckpointSettings(every=10, every_seconds="5min"),
        compression=CompressionSettings(replicas="powersgd"),
        engine=EngineSettings(name="stacked"),
        lr_schedule=LearningRate(warmup=10),
        overlap="fsdp",
        schedule={"name": "diloco", "every": 5},
    )
    own = Scenario(
        workload=ModuleWorkload(model=net, loss=nn.functional.cross_entropy, dataset=data),
        optimizer="adamw",
        network=Slow(uplink="2Mbit/s"),
    )

    # Attributes have precise types, whichever form they were given in.
    rule: Rule = scenario.optimizer
    network: Topology = own.network
    seconds: float = network.latency + 1
    print(rule.lr, seconds)

    def on_step(row: dict[str, Any]) -> tuple[bool, dict[str, float]]:
        return row["train_loss"] > 10, {"loss_in_bits": row["train_loss"] / 0.69}

    run = simdist.run(scenario, steps=20, settings={"optimizer.lr": 0.01}, on_step=on_step)
    assert_type(run, simdist.Run)
    print(run.steps["train_loss"].mean(), run.parameters["embed"].norm(), run.plot.loss_vs_time().get_title())
    print(simdist.plan("llama3-8b", {"mesh.shards": 64}).step_seconds, simdist.load("runs/a", "runs/b").summary)
    methods = {"fp32": {}, "bf16": {"wire.grads": "bf16"}, "mine": {"wire.grads": Mine()}}
    print(simdist.tune(own, {"optimizer.lr": [0.1, 0.2]}, methods=methods).trials)
    return simdist.sweep(own, {"seed": range(3)}, methods=methods).retime(bandwidth=["1Mbit/s", "1Gbit/s"])
