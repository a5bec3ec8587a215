"""In which order, and after which part of its backward passes, the gradients of a module's unit are complete."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import NamedTuple

from simdist.compute_types import Gradient
from simdist.program.forward_segment import Stretch
from simdist.workloads.flops.grad_readiness import Sight
from simdist.workloads.workload import InOrder, ParamSpec


class WatchedPass(NamedTuple):
    """A backward pass that was watched.

    Attributes:
        gradients: by parameter, in the order in which they were complete.
        places: the stretch that each part of the pass belongs to.
        flops: of each part, when all was over.
    """

    gradients: Mapping[str, Sight]
    places: Sequence[int]
    flops: Mapping[int, float]

    def share(self, flops: Mapping[int, float], stretch: int) -> float:
        """Return which share of a stretch's way back is over."""

        def own(flops: Mapping[int, float]) -> float:
            return sum(size for part, size in flops.items() if self.places[part] == stretch)

        whole = own(self.flops)
        return own(flops) / whole if whole else 1.0


def gradients_in_order(
    unit: str,
    specs: Sequence[ParamSpec],
    numbered: Mapping[str, int],
    passes: Sequence[WatchedPass],
    stretches: Sequence[Stretch],
) -> InOrder:
    """Return the gradients of one unit.

    Args:
        specs: of the unit's parameters.
        numbered: all of the module's own parameters, from 1; ``name.0``, ``name.1``, ... are parts of ``name``.
        passes: of each gradient the first that had one counts.
        stretches: of the forward pass.
    """
    places: dict[str, list[int]] = {}
    for place, spec in enumerate(specs):
        if spec.trained:
            places.setdefault(spec.name if spec.name in numbered else spec.name.rpartition(".")[0], []).append(place)
    own = [number for number, one in enumerate(stretches) if one.unit == unit]
    seen: dict[str, Gradient] = {}
    for one in passes:
        for name, sight in one.gradients.items():
            if name in places and name not in seen:
                seen[name] = _complete(one, sight, own)
    # what nothing reaches has zeros from the start
    found = {name: Gradient(0, 0.0, max(0, len(own) - 1)) for name in places if name not in seen} | seen
    order = sorted(found, key=lambda name: (-found[name].passes_left, found[name].done))
    numbers = {name: sum(prod(specs[place].shape) for place in among) for name, among in places.items()}
    return tuple(
        (tuple(places[name]), replace(found[name], numbers=numbers[name], registered=numbered[name])) for name in order
    )


def _complete(one: WatchedPass, sight: Sight, own: Sequence[int]) -> Gradient:
    """Return when a gradient is complete in the backward passes of its unit, which has ``own`` stretches."""
    now = one.places[sight.owner]
    later = sum(number < now for number in own)
    if now in own:
        return Gradient(0, one.share(sight.flops, now), later)
    # something else used the parameter: with the unit's next pass it is there, or there is none any more
    return Gradient(0, 0.0, later - 1) if later else Gradient(0)
