"""The order in which an FSDP unit's gradients become ready, for reductions that start before its backward pass ends."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING

from simdist.compute_types import GradientReadiness

if TYPE_CHECKING:
    from simdist.workloads.workload import Unit


def gradients_in_ready_order(unit: Unit, names: Collection[str], *, registered: bool) -> tuple[GradientReadiness, ...]:
    """Return the size of each named parameter's gradient and when in backward it is ready, in order of readiness.

    Args:
        names: Parameters of ``unit`` that are reduced in the same buffer.
        registered: Whether to include each parameter's position in registration order, which is needed if a step can
            leave parameters unused.
    """
    gradients = []
    for indices, gradient in unit.gradients or _estimate_readiness(unit):
        params = [unit.params[index] for index in indices]
        numbers = sum(prod(param.shape) for param in params if param.name in names)
        if numbers:
            gradients.append(replace(gradient, numbers=numbers, registered=gradient.registered if registered else 0))
    return tuple(gradients)


def _estimate_readiness(unit: Unit) -> Sequence[tuple[tuple[int, ...], GradientReadiness]]:
    """Estimate gradient readiness for a unit without measurements, assuming a chain of linear layers.

    Gradients become ready in reverse parameter order, each after a share of backward proportional to its size.
    """
    numels = [prod(param.shape) if param.trained else 0 for param in unit.params]
    total = max(1, sum(numels))
    return [((i,), GradientReadiness(numels[i], sum(numels[i:]) / total)) for i in range(len(numels))][::-1]
