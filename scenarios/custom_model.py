"""A custom model, loss and dataset: a small MLP that classifies three spirals.

    python scenarios/custom_model.py                    # one coroutine per worker, in this process
    python scenarios/custom_model.py --engine ray       # Ray actors, bitwise identical
    python scenarios/custom_model.py --engine stacked   # all workers as one batch of tensors
    python scenarios/custom_model.py --set optimizer.name=adamw --set optimizer.lr=0.01

The saved scenario.yaml refers to this file by path, so `simdist run runs/custom-model` repeats the run.
"""

import math

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import Muon
from simdist.workloads import ModuleWorkload

CLASSES = 3
WIDTH = 48


class SpiralNet(nn.Module):
    """A residual MLP from 2-D points to class scores."""

    def __init__(self) -> None:
        super().__init__()
        self.inlet = nn.Linear(2, WIDTH)
        # Each element of a ModuleList (or Sequential) is an FSDP unit, gathered and freed separately.
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH))
            for _ in range(2)
        )
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, points: Tensor) -> Tensor:
        x = self.inlet(points)
        for block in self.blocks:
            x = x + block(x)
        scores: Tensor = self.head(x)
        return scores


def make_model() -> nn.Module:
    """Build the model. Initialization uses the run's seed."""
    return SpiralNet()


def loss(scores: Tensor, classes: Tensor) -> Tensor:
    """Return the batch mean of the loss between the model output and the target."""
    return nn.functional.cross_entropy(scores, classes)


def make_data() -> TensorDataset:
    """Points on three noisy spirals. Inputs first, target last; a tenth of the data is kept for validation."""
    classes = torch.arange(3000) % CLASSES
    radius = torch.rand(3000)
    angle = 2 * math.pi * (classes / CLASSES + radius) + 0.1 * torch.randn(3000)
    points = radius[:, None] * torch.stack([angle.cos(), angle.sin()], dim=1)
    return TensorDataset(2 * points, classes)


def scenario() -> Scenario:
    return Scenario(
        name="custom-model",
        steps=150,
        workload=ModuleWorkload(
            model=make_model,
            loss=loss,
            dataset=make_data,
            batch=32,
            # Roles decide which parameters Muon treats as matrices; the 48 x 2 inlet is better off with AdamW.
            roles={"inlet.weight": "embedding"},
        ),
        mesh=MeshSettings(replicas=2, shards=2),
        optimizer=Muon(lr=0.01),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=ComputeSettings(device="cpu-core"),
    )


if __name__ == "__main__":
    simdist.main()
