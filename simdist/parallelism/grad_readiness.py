"""When each gradient of a unit is complete, for reductions that need not wait for the whole unit."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING

from simdist.compute_types import Gradient

if TYPE_CHECKING:
    from simdist.workloads.workload import Unit


def gradients_of(unit: Unit, names: Collection[str], *, registered: bool) -> tuple[Gradient, ...]:
    """Return the gradients of some of a unit's parameters, in the order in which they are complete.

    Args:
        names: of the parameters, which travel together.
        registered: whether to keep :attr:`simdist.compute_types.Gradient.registered`.
    """
    found = []
    for places, gradient in unit.gradients or _supposed(unit):
        params = [unit.params[place] for place in places]
        numbers = sum(prod(param.shape) for param in params if param.name in names)
        if numbers:
            found.append(replace(gradient, numbers=numbers, registered=gradient.registered if registered else 0))
    return tuple(found)


def _supposed(unit: Unit) -> Sequence[tuple[tuple[int, ...], Gradient]]:
    """Return what is likely where nothing was measured: the last parameter first, after its share of all numbers.

    So it is in a chain of linear layers.
    """
    numbers = [prod(param.shape) if param.trained else 0 for param in unit.params]
    whole = max(1, sum(numbers))
    return [((place,), Gradient(numbers[place], sum(numbers[place:]) / whole)) for place in range(len(numbers))][::-1]
