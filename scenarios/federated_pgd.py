"""FedAvg with PGD adversarial training as a custom schedule, against WAFL and FedAvg on digits.

    python scenarios/federated_pgd.py

The attack is that of the PGD baseline in dual-grp/WAFL, with our own radius and steps. It has the structure of
federated adversarial learning (arXiv 2208.03635), whose own algorithm is unconfirmed. Validation uses clean images, so
the comparison shows what robust training costs, and not how robust the models are.
"""

from typing import Any

from torch import Tensor

import simdist
from simdist import MeshSettings, Scenario, Sweep
from simdist.network import ClientServer
from simdist.optimizers import SGD
from simdist.schedules import FederatedProgram, FederatedSchedule, InputPerturbation, Job
from simdist.settings import IterationCount, NonNegativeFloat, PositiveFloat
from simdist.workloads import Digits


class FedPGD(FederatedSchedule):
    """FedAvg on inputs whose elements move up to ``radius``, in signed steps of ``step_size``, to raise the loss."""

    name: str = "fed_pgd"
    radius: NonNegativeFloat = 0.1
    step_size: PositiveFloat = 0.025
    iterations: IterationCount = 5

    def ascend(self, clean: Tensor, current: Tensor, grad: Tensor) -> Tensor:
        return (current + self.step_size * grad.sign()).clamp(clean - self.radius, clean + self.radius)

    def program(self, job: Job) -> FederatedProgram:
        attack = InputPerturbation(job, self.ascend, self.iterations)
        return FederatedProgram(job.add_transform(attack, first=True), self)


def scenario() -> Scenario:
    return Scenario(
        name="federated-pgd",
        steps=200,
        workload=Digits(hidden=64, depth=1, batch=32, partition="iid"),
        mesh=MeshSettings(replicas=1 + 4),  # the server and the clients
        optimizer=SGD(lr=0.2),
        schedule=FedPGD(),
        network=ClientServer(bandwidth="10Mbit/s", latency="20ms"),
    )


def sweep() -> Sweep:
    wafl = {"name": "wafl", "gamma": 2.0, "step_size": 0.25, "iterations": 5}
    methods: dict[str, Any] = {"PGD": {}, "WAFL": {"schedule": wafl}, "FedAvg": {"schedule": {"name": "fedavg"}}}
    return Sweep(name="federated-pgd", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main()
