"""FLOPs of a function of parameters, forward and backward, counted on the code itself."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from simdist.compute_types import Again, Gradient
from simdist.workloads.flops.counter import FlopCounter
from simdist.workloads.flops.grad_readiness import Completions
from simdist.workloads.workload import InOrder, ParamSpec, Unit


class PassCost(NamedTuple):
    """FLOPs of the forward and of the backward pass, and the gradients as they come.

    Attributes:
        again: what activation checkpointing computes once more.
    """

    forward: float
    backward: float
    again: Again
    gradients: InOrder = ()

    def times(self, count: float) -> PassCost:
        """Return what so many times the batch costs."""
        return PassCost(self.forward * count, self.backward * count, self.again, self.gradients)

    def unit(self, name: str, specs: tuple[ParamSpec, ...]) -> Unit:
        """Return the unit of these parameters; the one named ``root`` is the root."""
        return Unit(
            name, specs, self.forward, self.backward, name == "root", again=self.again, gradients=self.gradients
        )


def cost_of(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
    before: Collection[str] = (),
) -> PassCost:
    """Return what ``function(params, x)`` costs, run with zeros on the device of ``x``.

    The backward count is that of a real backward pass, to the parameters and, where ``x`` requires grad, to ``x``.
    Where attention is written as a fused kernel, it includes the scores that the kernel computes again.
    A small ``x`` on the CPU is counted in milliseconds; on the meta device nothing is computed, but torch's meta
    kernels import the compiler, more than a second per process, so meta is for models too large to run here.

    Args:
        before: parameters that are used before all other units, too, or only there: their gradients come last.
    """
    params = {name: torch.zeros(shape, device=x.device, requires_grad=True) for name, shape in shapes.items()}
    wanted = [*params.values(), *([x] if x.requires_grad else [])]
    done = 0.0, 0.0

    def note(x: Tensor) -> Tensor:
        nonlocal done
        done = forward.flops, sum(forward.spared.values())
        return x

    with FlopCounter() as forward, saved_tensors_hooks(note, lambda x: x):
        y = function(params, x)
    backward = FlopCounter(again=True)
    completed = Completions(params, backward)
    with backward, completed.watching():
        torch.autograd.grad(y.sum(), wanted, allow_unused=True)
    # the embedding's own pass comes last of all
    early = {name: one for name, one in completed.alone().items() if name not in before}
    seen = {name: replace(one, passes_left=int(bool(before))) for name, one in early.items()}
    seen |= {name: Gradient(params[name].numel()) for name in before}
    places = {name: place for place, name in enumerate(params)}
    gradients = tuple(((places[name],), one) for name, one in seen.items())
    return PassCost(forward.flops, backward.flops, again(forward.flops, *done), gradients)


def again(flops: float, needed: float, spared: float) -> Again:
    """Return what activation checkpointing computes once more.

    Args:
        flops: of the forward pass.
        needed: of it, up to the last tensor that is kept for the backward pass.
        spared: of these, what selective checkpointing keeps the results of.
    """
    return Again(0.0, (needed - spared) / flops, needed / flops) if flops else Again()


def count_flops(
    function: Callable[[dict[str, Tensor], Tensor], Tensor],
    shapes: Mapping[str, tuple[int, ...]],
    x: Tensor,
) -> tuple[float, float]:
    """Return (forward, backward) FLOPs of ``function(params, x)``: see :func:`cost_of`."""
    return cost_of(function, shapes, x)[:2]
