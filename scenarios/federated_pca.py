"""Federated PCA by ADMM (FedPG and FedPE, INFOCOM 2023) as a custom schedule, on digits that are split by label.

    python scenarios/federated_pca.py

Each client keeps a basis U, which a dual Y and a penalty tie to the server's mean Z. The formulas are those of
dual-grp/FedPCA_Abnormal_Detection; the paper's text is unconfirmed. Unlike there, the duals start at zero, <Y, U - Z>
is a trace, QR keeps the columns' signs, rho is per example, and steps use mini-batches.
"""

from typing import ClassVar

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import simdist
from simdist import MeshSettings, Scenario, Sweep
from simdist.optimizers import SGD
from simdist.parallelism import Values
from simdist.program import Worker
from simdist.schedules import ClientResult, ClientState, Conflicts, FederatedProgram, FederatedSchedule, Job, Report
from simdist.settings import NonNegativeFloat
from simdist.workloads import ModuleWorkload


class Residual(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.basis = nn.Parameter(torch.linalg.qr(torch.randn(64, 8))[0].contiguous())

    def forward(self, x: Tensor, label: Tensor) -> Tensor:
        return (x - x @ self.basis @ self.basis.T).square().sum(1).mean()


def make_dataset() -> TensorDataset:
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    return TensorDataset((images - images.mean(0)).float() / 16, labels)


class FedPCA(FederatedSchedule):
    """FedPG, which steps on the Grassmann ``manifold``, or else FedPE, which penalizes U^T U above the identity."""

    name: str = "fed_pca"
    rho: NonNegativeFloat = 10.0
    manifold: bool = True
    clients: None = None  # all take part in every round, so the next download serves to update the duals
    conflicts: ClassVar[Conflicts] = {"shards": "orthonormalizes the whole basis"}

    def program(self, job: Job) -> FederatedProgram:
        return FedPCAProgram(job, self)


class FedPCAProgram(FederatedProgram):
    def __init__(self, job: Job, settings: FedPCA) -> None:
        super().__init__(job, settings)
        self.rho, self.manifold = settings.rho, settings.manifold

    def init_slot_memory(self, params: Values) -> Values:
        return {"u": params["basis"], "y": 0 * params["basis"], "t": 0 * params["basis"].T @ params["basis"]}

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        (u, y, t), z = (state.memory[key] for key in "uyt"), state.anchor["basis"]
        excess = (u.T @ u - torch.eye(u.shape[1]).to(u)).relu()
        if (step - 1) % self.every == 0:
            y, t = y + self.rho * (u - z), t + self.rho * excess**2

        async def correct(grads: Values) -> Values:
            await worker.compute((8 if self.manifold else 4) * u.numel() * u.shape[1])
            g = grads["basis"] + y + self.rho * (u - z)
            return {"basis": g - u @ (u.T @ g) if self.manifold else g + 4 * u @ (excess * (t + self.rho * excess**2))}

        trained = state.trained._replace(params=self.layout.stack({"basis": u}))
        trained, report = await self.replica.train(worker, trained, step, correct, state.client)
        new = self.layout.unstack(trained.params)["basis"]
        if self.manifold:
            q, r = torch.linalg.qr(new)
            new = (q * r.diagonal().sign()).contiguous()
        return state._replace(trained=trained, memory={"u": new, "y": y, "t": t}), report

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        return ClientResult({"basis": state.anchor["basis"] - state.memory["u"]}, {}, state.memory)


def scenario() -> Scenario:
    return Scenario(
        name="federated-pca",
        steps=400,
        workload=ModuleWorkload(model=Residual, loss=None, dataset=make_dataset, batch=64, partition="label"),
        mesh=MeshSettings(replicas=1 + 5),  # the server and the clients
        optimizer=SGD(lr=0.05),
        schedule=FedPCA(every=5),
    )


def sweep() -> Sweep:
    return Sweep(name="federated-pca", base=scenario(), methods={"FedPG": {}, "FedPE": {"schedule.manifold": False}})


if __name__ == "__main__":
    simdist.main()
