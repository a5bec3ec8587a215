"""SFPrompt (arXiv 2407.17533): split learning of soft prompts around a frozen transformer on the server.

    python scenarios/sfprompt.py

A small transformer is pre-trained on half of the digits, and 16 clients adapt it to the other half, shifted by a pixel.
They hold the frozen head, the prompts and the tail. Half of each round uses the local loss, which skips the server.

Training the prompts and the tail on the local loss is our choice. The paper's pruning within rounds is left out. One
variant instead keeps the half of the data with the largest EL2N scores under the pre-trained head and tail, once and at
no simulated cost; rounds keep their length, so it saves no bytes. The paper's results are not reproduced.
"""

import copy
import functools
from typing import Any

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, Sweep
from simdist.network import ClientServer
from simdist.optimizers import AdamW
from simdist.schedules import SplitLearning
from simdist.workloads import ModuleWorkload

WIDTH, PROMPTS, KEPT = 32, 2, 0.5
IMAGES, LABELS = (torch.from_numpy(x) for x in load_digits(return_X_y=True))
IMAGES = IMAGES.float().view(-1, 8, 8) / 16  # each row of pixels is a token


class PromptedTransformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.position = nn.Linear(8, WIDTH), nn.Parameter(0.3 * torch.randn(8, WIDTH))
        self.prompts = nn.Parameter(0.1 * torch.randn(PROMPTS, WIDTH))
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 2, 64, 0.0, batch_first=True) for _ in range(3))
        self.tail = nn.Linear(WIDTH, 10)

    def forward(self, images: Tensor, depth: int | None = None) -> Tensor:
        x = torch.cat([self.prompts.expand(len(images), -1, -1), self.embed(images) + self.position], 1)
        for block in self.blocks[:depth]:
            x = block(x)
        return torch.mean(self.tail(x), 1)


@functools.cache
def pretrain() -> PromptedTransformer:
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.manual_seed(0)  # the same model for every seed of the run
        model = PromptedTransformer()
        optimizer = torch.optim.Adam(model.parameters(), lr=5e-3)
        for rows in torch.randint(900, (120, 32)):
            F.cross_entropy(model(IMAGES[rows]), LABELS[rows]).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model


def make_model() -> PromptedTransformer:
    return copy.deepcopy(pretrain())


def make_frozen_model() -> nn.Module:
    model = make_model().requires_grad_(False)
    nn.ParameterList([model.prompts, *model.tail.parameters()]).requires_grad_()
    return model


def make_data(rows: slice = slice(900, 1600)) -> TensorDataset:
    return TensorDataset(IMAGES[rows].roll(1, -1), LABELS[rows])


def make_test_data() -> TensorDataset:
    return make_data(slice(1600, None))


def make_pruned_data() -> TensorDataset:
    images, labels = make_data().tensors
    el2n = (pretrain()(images, depth=1).detach().softmax(-1) - F.one_hot(labels, 10)).norm(dim=-1)
    return TensorDataset(*make_data()[el2n.argsort(descending=True, stable=True)[: int(KEPT * len(el2n))]])


def scenario() -> Scenario:
    data: dict[str, Any] = {"dataset": make_data, "validation": make_test_data, "batch": 8, "partition": "iid"}
    return Scenario(
        name="sfprompt",
        steps=200,
        workload=ModuleWorkload(model=make_frozen_model, loss=F.cross_entropy, units=("blocks.*", "tail"), **data),
        mesh=MeshSettings(replicas=1 + 4),  # the server and the clients of one round
        optimizer=AdamW(lr=5e-3),
        schedule=SplitLearning(clients=16, every=10, cut="blocks.1", tail="tail", local_loss_steps=5),
        network=ClientServer(bandwidth="10Mbit/s", latency="10ms"),
        compute=ComputeSettings(device="cpu-core"),
    )


def sweep() -> Sweep:
    fedavg = {"workload.model": f"{__file__}:make_model", "schedule": {"name": "fedavg", "clients": 16, "every": 10}}
    methods: dict[str, Any] = {"SFPrompt, unpruned": {}, "no local loss": {"schedule.local_loss_steps": 0}}
    methods |= {"pruned once": {"workload.dataset": f"{__file__}:make_pruned_data"}, "FedAvg, all weights": fedavg}
    return Sweep(name="sfprompt", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main()
