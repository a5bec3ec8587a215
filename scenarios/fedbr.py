"""FedBR (arXiv 2205.13462) as a custom federated schedule, against FedAvg on non-IID digits.

    python scenarios/fedbr.py

Clients share one batch of pseudo-data, averages of ten examples each, and train the classifier to be undecided on it.
A contrastive loss keeps its features near those of the server's model and away from those of the client's own data,
against a projection head that maximizes this loss. The head's size is our choice; the Mixture variant is left out.
"""

from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor

import simdist
from simdist import MeshSettings, Scenario, Sweep
from simdist.network import ClientServer
from simdist.optimizers import SGD
from simdist.program import Worker
from simdist.program.random import stream
from simdist.schedules import ClientState, FederatedProgram, FederatedSchedule, Job, Report
from simdist.workloads import Digits


class FedBR(FederatedSchedule):
    """FedAvg with ``balance`` (lambda) and ``contrast`` (mu) times FedBR's two losses. For the workload ``digits``."""

    name: str = "fedbr"
    balance: float = 1.0
    contrast: float = 0.5
    clients: None = None  # all clients take part in every round, and so keep the pseudo-data
    trains: ClassVar[frozenset[str]] = frozenset()  # no accumulation, clipping or mixed precision

    def program(self, job: Job) -> FederatedProgram:
        return FedBRProgram(job, self)


class FedBRProgram(FederatedProgram):
    exchanges_control: ClassVar[bool] = True  # the projection head

    def __init__(self, job: Job, settings: FedBR) -> None:
        self.settings, (*self.layers, self.classifier) = settings, list(job.task.list_layers() or ())
        (rows, width), like = self.layers[-1].shape, job.task.initial()["head.bias"]
        head = torch.randn(2, width, width, generator=stream(job.seed, "fedbr")).to(like) / width**0.5
        super().__init__(job, settings, control={"projection": head})
        count = self.pool.slots  # row i comes from client i % count, and step 0 is not a training step
        means = [torch.stack([job.task.shard_batch(c, k, 0)[0] for k in range(10)]).mean(0) for c in range(count)]
        self.pseudo = torch.stack([means[i % count][i] for i in range(rows)])

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        sender, clients = worker.labelled("pseudo_data", "images", "packed", "raw"), range(1, worker.count)
        if step == 1 and worker.index:
            await sender.send(0, self.pseudo[worker.index - 1 :: len(clients)], tag="pseudo")
            await worker.receive(0, tag="pseudo")
        elif step == 1:
            for client in clients:
                await worker.receive(client, tag="pseudo")
            for client in clients:
                await sender.send(client, self.pseudo, tag="pseudo", wait=False)
        return await super().step(worker, state, step)

    def extract(self, params: dict[str, Tensor], x: Tensor) -> Tensor:
        for layer in self.layers:
            x = layer.forward(params, x, None)
        return x

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        def contrast(head: Tensor) -> Tensor:
            pseudo, server, own = (F.linear(F.linear(x, head[0]).relu(), head[1]) for x in features)
            return F.softplus(2 * (F.cosine_similarity(pseudo, own) - F.cosine_similarity(pseudo, server))).mean()

        params = {name: x.detach().requires_grad_() for name, x in self.layout.unstack(state.trained.params).items()}
        images = self.job.task.shard_batch(state.client, worker.index or 0, step)[0]
        features = [self.extract(*x) for x in ((params, self.pseudo), (state.anchor, self.pseudo), (params, images))]
        head = state.control["projection"].detach().requires_grad_()
        head = (head + self.job.lr(self.job.rule, step) * torch.autograd.grad(contrast(head), head)[0]).detach()
        undecided = self.classifier.forward(params, features[0], (None, images.new_full((len(images), 10), 0.1)))
        loss = self.settings.balance * undecided + self.settings.contrast * contrast(head)
        extra = dict(zip(params, torch.autograd.grad(loss, list(params.values())), strict=True))

        async def add_gradients(grads: dict[str, Tensor]) -> dict[str, Tensor]:
            await worker.compute(len(images) * (8 * sum(map(torch.numel, extra.values())) + 30 * head.numel()))
            return {name: grads[name] + g for name, g in extra.items()}

        trained, report = await self.replica.train(worker, state.trained, step, add_gradients, state.client)
        return state._replace(trained=trained, control={"projection": head}), report


def scenario() -> Scenario:
    return Scenario(
        name="fedbr",
        steps=300,
        workload=Digits(hidden=64, depth=1, batch=32, partition={"name": "dirichlet", "alpha": 0.1}),
        mesh=MeshSettings(replicas=1 + 10),  # the server and the clients
        optimizer=SGD(lr=0.05),
        schedule=FedBR(every=30),
        network=ClientServer(bandwidth="10Mbit/s", latency="20ms"),
    )


def sweep() -> Sweep:
    methods = {"FedBR": {}, "FedAvg": {"schedule": {"name": "fedavg", "every": 30}}}
    return Sweep(name="fedbr", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main()
