"""Forward and backward FLOPs of a function of parameters, measured by running it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import (
    ATTENTION_BACKWARD,
    GradientReadiness,
    PassOperators,
    RecomputeFractions,
    derive_backward,
)
from simdist._src.models.flops.counter import FlopCounter
from simdist._src.models.flops.grad_readiness import Completions
from simdist._src.models.workload import InOrder, ParamSpec, Unit
from simdist._src.worker.program.saved_tensors import hook_saved_tensors


class PassCost(NamedTuple):
    """FLOPs of a forward and a backward pass.

    Attributes:
        again: Fractions of the forward FLOPs that activation checkpointing recomputes.
        gradients: When each parameter's gradient becomes ready during the backward pass, earliest first.
        operators: The operators of the forward pass by kind, or None if unknown.
    """

    forward: float
    backward: float
    again: RecomputeFractions
    gradients: InOrder = ()
    operators: PassOperators | None = None

    def times(self, count: float) -> PassCost:
        """Return the cost for a batch that is ``count`` times as large."""
        operators = self.operators and self.operators.resize_batch(count)
        return PassCost(self.forward * count, self.backward * count, self.again, self.gradients, operators)

    def unit(self, name: str, specs: tuple[ParamSpec, ...]) -> Unit:
        """Return an FSDP unit with these FLOPs and the parameters ``specs``. It is the root unit if named ``root``."""
        backward = self.operators and derive_backward(self.operators, self.forward, self.backward, ATTENTION_BACKWARD)
        unit = Unit(name, specs, self.forward, self.backward, name == "root")
        return replace(unit, again=self.again, gradients=self.gradients, _operators=(self.operators, backward))


def cost_of(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
    before: Collection[str] = (),
) -> PassCost:
    """Measure the FLOPs of ``function(params, x)`` with zero-valued parameters on the device of ``x``.

    The backward count comes from a real backward pass to the parameters and, if it requires grad, to ``x``. It includes
    the scores that fused attention kernels recompute.

    Prefer a small CPU input, which is counted in milliseconds. Use the meta device only for models too large to run,
    because torch's meta kernels import the compiler, which takes over a second per process.

    Args:
        before: Names of parameters that are used at the very start of the model, such as embeddings. Their gradients
            become ready last.
    """
    params = {name: torch.zeros(shape, device=x.device, requires_grad=True) for name, shape in shapes.items()}
    leaves = [*params.values(), *([x] if x.requires_grad else [])]
    done = 0.0, 0.0

    def note(x: Tensor) -> Tensor:
        nonlocal done
        done = forward.flops, sum(forward.spared.values())
        return x

    with FlopCounter() as forward, hook_saved_tensors(note):
        y = function(params, x)
    backward = FlopCounter(again=True)
    completed = Completions(params, backward)
    with backward, completed.watching():
        torch.autograd.grad(y.sum(), leaves, allow_unused=True)
    # The embedding's backward pass runs after all others.
    early = {name: gradient for name, gradient in completed.alone().items() if name not in before}
    seen = {name: replace(gradient, passes_left=int(bool(before))) for name, gradient in early.items()}
    seen |= {name: GradientReadiness(params[name].numel()) for name in before}
    indices = {name: index for index, name in enumerate(params)}
    gradients = tuple(((indices[name],), gradient) for name, gradient in seen.items())
    return PassCost(forward.flops, backward.flops, again(forward.flops, *done), gradients, forward._sum_operators())


def again(flops: float, needed: float, spared: float) -> RecomputeFractions:
    """Return the fractions of the forward FLOPs that each activation checkpointing mode recomputes.

    Args:
        flops: Total forward FLOPs.
        needed: Forward FLOPs up to the last tensor saved for backward.
        spared: The FLOPs within ``needed`` that selective checkpointing does not recompute, because it saves their
            outputs.
    """
    return RecomputeFractions(0.0, (needed - spared) / flops, needed / flops) if flops else RecomputeFractions()


def count_flops(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
) -> tuple[float, float]:
    """Return the (forward, backward) FLOPs of ``function(params, x)``; see :func:`cost_of`."""
    return cost_of(function, shapes, x)[:2]
