"""Wasserstein distributionally robust federated learning."""

from typing import ClassVar

from pydantic import model_validator
from torch import Tensor

from simdist.schedules import FederatedProgram, FederatedSchedule, InputPerturbation, Job
from simdist.settings import IterationCount, NonNegativeInt, PositiveFloat


class WAFL(FederatedSchedule):
    """WAFL: FedAvg on inputs that are moved to raise the loss, at a quadratic cost (arXiv 2206.01432).

    Each input x is replaced by z, which starts at x and repeats ``z += step_size (grad_z loss - gamma (z - x))``.
    Inputs must be floating-point, so text does not work. ``train_loss`` is at z, and validation uses clean inputs.
    The defaults are the authors' for MNIST. If the loss does not fall, raise ``gamma`` and lower ``step_size``.

    Bytes: As ``fedavg``.

    Deviations: The formula is that of dual-grp/WAFL, without its early stop at a tiny gradient. Whether the paper's
    penalty has the factor 1/2 is unconfirmed, and its client weights for domain adaptation are left out.

    Checked against: The perturbation of a linear loss in closed form
    (``tests/extras/catalog/contrib/test_schedules.py``).

    Attributes:
        gamma: Weight of the penalty ``||z - x||^2 / 2``.
        step_size: Step size of the ascent.
        iterations: Ascent steps per batch, each a forward and a backward pass.
        inputs: The position or key of the inputs in a batch. If null, its first entry.
    """

    name: str = "wafl"
    gamma: PositiveFloat = 0.05
    step_size: PositiveFloat = 10.0
    iterations: IterationCount = 10
    inputs: NonNegativeInt | str | None = None

    samples_once: ClassVar[bool] = False

    @model_validator(mode="after")
    def _reject_divergence(self) -> WAFL:
        if self.step_size * self.gamma >= 2:
            raise ValueError(
                f"got step_size {self.step_size:g} with gamma {self.gamma:g}, for which the ascent does not converge; "
                f"expected a step_size below {2 / self.gamma:g}"
            )
        return self

    def ascend(self, clean: Tensor, current: Tensor, grad: Tensor) -> Tensor:
        """Return the inputs after one ascent step."""
        return current + self.step_size * (grad - self.gamma * (current - clean))

    def program(self, job: Job) -> FederatedProgram:
        perturbation = InputPerturbation(job, self.ascend, self.iterations, self.inputs)
        return FederatedProgram(job.add_transform(perturbation, first=True), self)
