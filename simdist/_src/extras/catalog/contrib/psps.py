"""The preconditioned stochastic Polyak step size."""

from collections.abc import Sequence
from functools import partial, reduce
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.optimizers import Closure, Decay, Rule, Stack, StepInputs
from simdist.program import Worker
from simdist.program.random import normal
from simdist.program.state_layout import StateLayout
from simdist.settings import IterationCount, PositiveFloat, Tunable

_MIN_SQUARED_NORM = 1e-13


class _State(NamedTuple):
    diagonal: Tensor
    slack: Tensor  # one copy per parameter, [..., parameters]
    step: Tensor


class PSPS(Rule):
    """PSPS: the stochastic Polyak step size with a diagonal preconditioner (arXiv 2310.02093).

    ``x <- (1 - lr wd) x - lr (f / q) g / B`` for the batch loss f, whose minimum must be near 0, and ``q = sum(g^2 /
    B)`` over all parameters. ``B = max(|D|, alpha)``, where D averages ``z Hz`` over random signs z.

    Bytes: The gradient, one number each for f and q, and a reduction of the model's size for each Hz, which is timed
    as a forward and two backward passes and bypasses ``compression``.

    Deviations: The formulas are those of the class PSPS in fxrshed/ScaledSPS; the paper's text is unconfirmed, and its
    Adam and AdaGrad preconditioners are left out. A negative loss gives no step.

    Checked against: Five recorded steps of that class on a separable loss, a closed form, and a dense Hessian
    (``tests/extras/catalog/contrib/test_optimizers.py``).

    Attributes:
        lr: factor on the step size, which the method itself does not have.
        preconditioner: ``hutchinson``, or ``none`` for the plain Polyak step.
        beta: decay rate of D, with ``hutchinson``.
        alpha: lower limit of B, with ``hutchinson``.
        initial_samples: number of products Hz whose mean starts D, with ``hutchinson``.
        slack: ``l1`` or ``l2`` learns the loss to aim for in place of 0, with that kind of penalty.
        penalty: weight of that penalty (lambda), with ``slack``.
    """

    name: str = "psps"
    lr: Annotated[PositiveFloat, Tunable()] = 1.0
    preconditioner: Literal["hutchinson", "none"] = "hutchinson"
    beta: Decay = 0.999
    alpha: PositiveFloat = 0.1
    initial_samples: IterationCount = 100
    slack: Literal["l1", "l2"] | None = None
    penalty: PositiveFloat = 0.01

    needs_closure: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> _State:
        zeros = torch.zeros_like(x, dtype=torch.promote_types(x.dtype, torch.float32))
        return _State(zeros, zeros.new_zeros(x.shape[: -len(stack.shape)]), torch.zeros((), dtype=torch.int64))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"slack": "shared"}

    async def prepare_with_closure(self, inputs: Sequence[StepInputs], closure: Closure, worker: Worker) -> list[Any]:
        def draw(sample: int, name: str, shape: tuple[int, ...]) -> Tensor:
            return normal(shape, worker.seed, f"psps/{name}", sample, step).sign()

        step, diagonals = int(inputs[0].state.step), {step.stack: step.state.diagonal for step in inputs}
        scaled = {step.stack: step.grad.to(step.state.diagonal.dtype) for step in inputs}
        if self.preconditioner == "hutchinson":
            running_mean = [] if step else [1 / (1 + i) for i in range(self.initial_samples)]
            for sample, weight in enumerate([*running_mean, 1 - self.beta]):
                pairs = await closure.multiply_hessian(partial(draw, sample))
                diagonals = {s: d + weight * (torch.mul(*pairs[s]) - d) for s, d in diagonals.items()}
            scaled = {s: g / diagonals[s].abs().clamp(min=self.alpha) for s, g in scaled.items()}
        parts = ((grad * scaled[s]).flatten(-1 - len(s.shape)).sum(-1, keepdim=True) for s, _, grad, _ in inputs)
        norm = await worker.mesh.shards.sum(reduce(torch.add, parts), part="norm", wire="statistics")
        loss, moves, prepared = (await closure.average_loss())[..., None], norm >= _MIN_SQUARED_NORM, []
        for stack, _, _, state in inputs:
            size, slack = self._solve(loss.clamp(min=0), norm, state.slack)
            change = torch.where(moves, size, 0).unflatten(-1, (-1, *(1,) * len(stack.shape))) * scaled[stack]
            prepared.append((change, _State(diagonals[stack], torch.where(moves, slack, state.slack), state.step + 1)))
        return prepared

    def _solve(self, loss: Tensor, norm: Tensor, slack: Tensor) -> tuple[Tensor, Tensor]:
        """Return the step size and the new slack."""
        if self.slack == "l1":
            size = (loss - slack + self.penalty).clamp(min=0) / (1 + norm)
            return torch.minimum(size, loss / norm), (slack - self.penalty + size).clamp(min=0)
        if self.slack == "l2":
            shrink = 1 / (1 + self.penalty)
            size = (loss - shrink * slack).clamp(min=0) / (norm + shrink)
            return size, shrink * (slack + size)
        return loss / norm, slack

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, _State]:
        if isinstance(state, _State):
            raise InputError(f"got {self.name!r} where no loss is known; expected it only as a scenario's optimizer")
        change, state = state
        return (self.decayed(stack, x, lr) - lr * change).to(x.dtype), state
