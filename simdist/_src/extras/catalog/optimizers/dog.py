"""DoG (Ivgi et al., arXiv 2302.12022): SGD whose step size is the distance traveled over the size of the gradients.

In each step the shards all-reduce two squared norms: one pair for the model, or one per parameter with ``layerwise``.
Pipeline stages also all-reduce the model's pair, unless they update asynchronously; each then has its own step size.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Annotated, Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeFloat, PositiveFloat, Tunable
from simdist._src.training.optimizers.base import Rule, Stack, StepInputs, optimizers
from simdist._src.worker.linalg.upcast import upcast_to_float32
from simdist._src.worker.program import Worker
from simdist._src.worker.program.state_layout import StateLayout


class DoGState(NamedTuple):
    """DoG state. Statistics have shape ``[..., parameters, 1, ...]`` and at least single precision.

    Attributes:
        origin: this worker's rows of the initial parameters.
        average: its rows of the averaged parameters; empty without ``averaging``.
        distance: the largest distance from the origin so far.
        grad_squares: the sum of the squared gradient norms so far.
        step: the step count, a scalar.
    """

    origin: Tensor
    average: Tensor
    distance: Tensor
    grad_squares: Tensor
    step: Tensor


class _Prepared(NamedTuple):
    """A state whose statistics already include the current step."""

    state: DoGState


@optimizers.register("dog")
class DoG(Rule):
    """DoG: SGD with the parameter-free step size "distance over gradients" (arXiv 2302.12022).

    ``x <- x - lr r / sqrt(eps + sum ||g||^2) g``, where r is the largest ``||x - x0||`` so far and the sum covers all
    steps. Norms are over all parameters together.

    Bytes: Shards and stages all-reduce two scalars for the whole model. With ``layerwise``, shards do so per parameter.

    Deviations: The paper's results need ``averaging: 8``, which schedules whose replicas differ reject. Asynchronous
    pipeline stages each use their own norms.

    Checked against: A dense loop that matches recorded outputs of formll/dog 8d45cf5
    (``tests/extras/catalog/optimizers/test_dog.py``).

    Attributes:
        lr: factor on the step size; the authors advise against changing it.
        weight_decay: L2 penalty: ``weight_decay x`` is added to the gradient of hidden matrices, as in formll/dog.
        initial_distance: r starts at this times ``1 + ||x0||`` (``reps_rel``). The authors use 1e-4 with batch norm.
            Steps below the resolution of the parameters' dtype are lost, so bfloat16 needs about 1e-2.
        eps: term added to the sum of squared gradient norms.
        layerwise: give each parameter tensor its own step size (L-DoG).
        averaging: evaluate the polynomial-decay average of the parameters, in which step t has the weight ``(1 + gamma)
            / (t + gamma)``, with this gamma. The paper uses 8 instead of a decaying rate. Null disables it.
    """

    name: str = "dog"
    lr: Annotated[PositiveFloat, Tunable()] = 1.0
    weight_decay: NonNegativeFloat = 0.0
    initial_distance: PositiveFloat = 1e-6
    eps: PositiveFloat = 1e-8
    layerwise: bool = False
    averaging: NonNegativeFloat | None = None

    keeps_origin: ClassVar[bool] = True

    @property
    def couples_stacks(self) -> bool:
        return not self.layerwise

    @property
    def has_modes(self) -> bool:
        return self.averaging is not None

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> DoGState:
        dims = len(stack.shape)
        shape = (*(1,) * (x.ndim - dims - 1), stack.count, *(1,) * dims)
        zeros = x.new_zeros(shape, dtype=torch.promote_types(x.dtype, torch.float32))
        average = upcast_to_float32(x) if self.has_modes else x[..., :0]
        return DoGState(x.clone(), average.clone(), zeros, zeros.clone(), torch.zeros((), dtype=torch.int64))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"distance": "shared", "grad_squares": "shared"}

    async def prepare_step(self, inputs: Sequence[StepInputs], worker: Worker) -> list[Any]:
        squares = [(await self._sum_squares(*step, worker)).sum(-2) for step in inputs]
        mesh = worker.mesh
        total = await mesh.shards.sum(reduce(torch.add, squares), wire="statistics")
        total = await mesh.stages.sum(total, wire="statistics")
        # A parameter without a gradient skips a step and keeps its old statistics. Both only grow.
        history = zip(*(_flatten_statistics(step.stack, step.state) for step in inputs), strict=True)
        distance, grad_squares = (reduce(torch.maximum, (x.amax(-1) for x in values)) for values in history)
        statistics = self._advance(distance, grad_squares, total, inputs[0].state)
        prepared = []
        for stack, _, _, state in inputs:
            distance, grad_squares = (_spread(x[..., None], stack) for x in statistics)
            prepared.append(_Prepared(state._replace(distance=distance, grad_squares=grad_squares)))
        return prepared

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, DoGState]:
        if isinstance(state, _Prepared):
            state = state.state
        elif self.layerwise:
            squares = await self._sum_squares(stack, x, grad, state, worker)
            squares = await worker.mesh.shards.sum(squares, wire="statistics")
            statistics = self._advance(*_flatten_statistics(stack, state), squares, state)
            distance, grad_squares = (_spread(value, stack) for value in statistics)
            state = state._replace(distance=distance, grad_squares=grad_squares)
        else:
            raise InputError(
                f"got the optimizer {self.name!r}, which needs norms over the whole model, where parameters are "
                "updated separately; expected layerwise: true"
            )
        step_size = lr * state.distance / (state.grad_squares + self.eps).sqrt()
        new = (x - step_size * self._penalize(stack, x, grad)).to(x.dtype)
        step, average = int(state.step), state.average
        if self.averaging is not None:
            average = average + (1 + self.averaging) / (step + 1 + self.averaging) * (new - average)
        return new, state._replace(origin=state.origin if step else x, average=average, step=state.step + 1)

    def evaluated(self, stack: Stack, x: Tensor, state: Any, worker: Worker) -> Tensor:
        average: Tensor = state.average.to(x.dtype) if self.has_modes else x
        return average

    def _penalize(self, stack: Stack, x: Tensor, grad: Tensor) -> Tensor:
        decay = self.weight_decay if stack.decay is True else stack.decay
        return grad + decay * x if decay else grad

    async def _sum_squares(self, stack: Stack, x: Tensor, grad: Tensor, state: Any, worker: Worker) -> Tensor:
        """Return this shard's ``||x - x0||^2`` (at first ``||x||^2``) and ``||g||^2``, ``[..., entries, 2]``."""
        dtype = state.distance.dtype
        values = (x - state.origin if int(state.step) else x, self._penalize(stack, x, grad))
        squares = (value.to(dtype).square().flatten(-len(stack.shape)).sum(-1) for value in values)
        return torch.stack(torch.broadcast_tensors(*squares), -1)

    def _advance(self, distance: Tensor, grad_squares: Tensor, squares: Tensor, state: Any) -> tuple[Tensor, Tensor]:
        """Return the two statistics after a step with the unsharded ``squares`` of :meth:`_sum_squares`."""
        norm = squares[..., 0].sqrt()
        distance = torch.maximum(distance, norm) if int(state.step) else self.initial_distance * (1 + norm)
        return distance, grad_squares + squares[..., 1]


def _flatten_statistics(stack: Stack, state: DoGState) -> tuple[Tensor, Tensor]:
    """Return ``distance`` and ``grad_squares`` as ``[..., entries]``."""
    dim = -1 - len(stack.shape)
    return state.distance.flatten(dim), state.grad_squares.flatten(dim)


def _spread(x: Tensor, stack: Stack) -> Tensor:
    """Turn ``[..., entries or 1]`` into ``[..., entries, 1, ...]``, which broadcasts against the parameters."""
    entries = x.expand(*x.shape[:-1], stack.count).clone()
    return entries.reshape(*entries.shape, *(1,) * len(stack.shape))
