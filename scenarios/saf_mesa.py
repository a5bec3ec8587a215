"""SAF and MESA (arXiv 2205.14083), sharpness-aware losses in a custom module, against plain SGD and SAM on digits.

    python scenarios/saf_mesa.py

Both keep the logits near earlier ones: SAF near those of the same example, and MESA near those of a moving average of
the weights. The loss is that of AngusDujw/SAF; whether the paper has its factor of temperature^2 is unconfirmed.
Batches are drawn with replacement, so a worker's visits to an example stand in for epochs, and the average decays
faster than the authors' 0.9998 to suit a short run. State is in frozen parameters, which DDP does not broadcast.
"""

from copy import deepcopy
from typing import Any

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import simdist
from simdist import MeshSettings, Scenario, Sweep
from simdist.optimizers import SGD
from simdist.workloads import ModuleWorkload

EXAMPLES, TEMPERATURE, START, LAG, DECAY = 1797, 5.0, 5, 2, 0.99


def compute_divergence(logits: Tensor, reference: Tensor) -> Tensor:
    """Return temperature^2 KL(reference || logits) for each example."""
    current, target = (F.log_softmax(x / TEMPERATURE, -1) for x in (logits, reference))
    return TEMPERATURE**2 * F.kl_div(current, target, reduction="none", log_target=True).sum(-1)


class Classifier(nn.Module):
    strength = 0.0

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self.visits = nn.Parameter(torch.zeros(EXAMPLES), requires_grad=False)

    def recall(self, x: Tensor, index: Tensor, logits: Tensor) -> Tensor:
        """Return the reference logits, and remember what later steps need."""
        return logits.detach()

    def forward(self, x: Tensor, index: Tensor, label: Tensor) -> Tensor:
        loss = F.cross_entropy(logits := self.net(x), label)
        if not self.training:
            return loss
        with torch.no_grad():
            self.visits[index] += 1
            reference = self.recall(x, index, logits)
        return loss + self.strength * (compute_divergence(logits, reference) * (self.visits[index] > START)).mean()


class SAF(Classifier):
    strength = 0.3

    def __init__(self) -> None:
        super().__init__()
        self.history = nn.Parameter(torch.zeros(EXAMPLES, LAG * 10), requires_grad=False)

    def recall(self, x: Tensor, index: Tensor, logits: Tensor) -> Tensor:
        earlier = self.history[index]
        self.history[index] = torch.cat([earlier[:, 10:], logits], 1)
        return earlier[:, :10]


class MESA(Classifier):
    strength = 0.8

    def __init__(self) -> None:
        super().__init__()
        self.average = deepcopy(self.net).requires_grad_(False)

    def recall(self, x: Tensor, index: Tensor, logits: Tensor) -> Tensor:
        for average, current in zip(self.average.parameters(), self.net.parameters(), strict=True):
            average.lerp_(current, 1 - DECAY)
        reference: Tensor = self.average(x)
        return reference


def make_dataset() -> TensorDataset:
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    return TensorDataset(images.float() / 16, torch.arange(EXAMPLES), labels)


def scenario() -> Scenario:
    return Scenario(
        name="saf-mesa",
        steps=300,
        workload=ModuleWorkload(model=SAF, loss=None, dataset=make_dataset, batch=64, partition="iid"),
        mesh=MeshSettings(replicas=2),
        optimizer=SGD(lr=0.1, momentum=0.9),
    )


def sweep() -> Sweep:
    plain, sam = {"workload.model": Classifier}, {"name": "sam", "lr": 0.1, "base": {"name": "sgd", "momentum": 0.9}}
    methods: dict[str, Any] = {"SAF": {}, "MESA": {"workload.model": MESA}}
    methods |= {"SGD": plain, "SAM": {**plain, "optimizer": sam}}
    return Sweep(name="saf-mesa", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main()
