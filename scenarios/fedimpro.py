"""FedImpro (arXiv 2402.07011) as a custom federated schedule, against FedAvg on non-IID digits.

    python scenarios/fedimpro.py

The clients estimate each class's mean and standard deviation of the features after the first layer, and the server
averages the estimates. Clients also train the later layers on features drawn for every class, including the classes
that they lack. The moving average's rate and weighting the estimates like the models are our choices, and the optional
privacy noise is left out.
"""

from typing import ClassVar

import torch
from torch import Tensor

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, Sweep
from simdist.network import ClientServer
from simdist.optimizers import SGD
from simdist.program import Worker
from simdist.program.random import stream
from simdist.schedules import ClientState, FederatedProgram, FederatedSchedule, Job, Report
from simdist.workloads import Digits

CLASSES, MAX_STD = 10, 0.1
Values = dict[str, Tensor]


class FedImpro(FederatedSchedule):
    """FedAvg whose clients add ``weight`` times the loss on sampled features. For the workload ``digits``."""

    name: str = "fedimpro"
    weight: float = 1.0
    rate: float = 0.1

    trains: ClassVar[frozenset[str]] = frozenset()  # no accumulation, clipping or mixed precision

    def program(self, job: Job) -> FederatedProgram:
        return FedImproProgram(job, self)


class FedImproProgram(FederatedProgram):
    """``control`` holds the ``mean`` and ``std`` of the features, each [classes, features]."""

    exchanges_control: ClassVar[bool] = True

    def __init__(self, job: Job, settings: FedImpro) -> None:
        self.settings, (self.lower, *self.upper) = settings, list(job.task.list_layers() or ())
        mean = torch.rand(CLASSES, self.lower.shape[-1], generator=stream(job.seed, "fedimpro"))
        mean = mean.to(job.task.initial()["head.bias"])
        super().__init__(job, settings, control={"mean": mean, "std": torch.full_like(mean, MAX_STD)})

    def estimate(self, old: Values, features: Tensor, labels: Tensor) -> Values:
        members = (labels == torch.arange(CLASSES, device=labels.device)[:, None]).to(features)  # [classes, batch]
        count = members.sum(1, keepdim=True)
        mean = members @ features / count.clamp(min=1)
        std = (members @ (features - mean[labels]).square() / (count - 1).clamp(min=1)).sqrt()
        mean = old["mean"] + self.settings.rate * (mean - old["mean"]) * (count > 0)
        std = old["std"] + self.settings.rate * (std - old["std"]) * (count > 1)
        return {"mean": mean, "std": std.clamp(max=MAX_STD)}

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        params, slot = self.layout.unstack(state.trained.params), worker.index or 0
        batch = self.job.task.shard_batch(state.client, slot, step)
        control = self.estimate(state.control, self.lower.forward(params, None, batch), batch[1])
        labels = torch.arange(CLASSES, device=batch[1].device).repeat(len(batch[1]) // CLASSES + 1)
        noise = torch.randn(len(labels), self.lower.shape[-1], generator=stream(worker.seed, "fedimpro", slot, step))
        x = control["mean"][labels] + control["std"][labels] * noise.to(control["std"])
        leaves = {name: params[name].detach().requires_grad_() for layer in self.upper for name in layer.params}
        for layer in self.upper:  # the last one returns the loss
            x = layer.forward(leaves, x, (None, labels))
        extra = dict(zip(leaves, torch.autograd.grad(self.settings.weight * x, list(leaves.values())), strict=True))

        async def add_gradients(grads: Values) -> Values:
            await worker.compute(6 * len(labels) * sum(g.numel() for g in extra.values()), "sampled features")
            return grads | {name: grads[name] + g for name, g in extra.items()}

        trained, report = await self.replica.train(worker, state.trained, step, add_gradients, state.client)
        return state._replace(trained=trained, control=control), report


def scenario() -> Scenario:
    return Scenario(
        name="fedimpro",
        steps=600,
        workload=Digits(hidden=64, depth=1, batch=16, partition={"name": "dirichlet", "alpha": 0.1}),
        mesh=MeshSettings(replicas=1 + 5),  # the server and the clients of one round
        optimizer=SGD(lr=0.05),
        schedule=FedImpro(clients=40, every=10),
        network=ClientServer(bandwidth="10Mbit/s", latency="20ms"),
        compute=ComputeSettings(device="cpu-core"),
    )


def sweep() -> Sweep:
    fedavg = {"schedule": {"name": "fedavg", "clients": 40, "every": 10}}
    return Sweep(name="fedimpro", base=scenario(), methods={"FedImpro": {}, "FedAvg": fedavg})


if __name__ == "__main__":
    simdist.main()
