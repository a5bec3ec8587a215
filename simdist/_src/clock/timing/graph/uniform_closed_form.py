"""Checks for times that are the same on all workers, so that one worker can represent the others."""

from __future__ import annotations

from simdist._src.clock.network.array_types import Floats


def merge_columns(values: Floats) -> Floats:
    """Return ``values`` with a last dimension of size 1 if it is constant along it, and otherwise as it is."""
    return values[..., :1].copy() if is_uniform(values) else values


def is_uniform(values: Floats) -> bool:
    """Return whether ``values`` is constant along its last dimension. This is free for a broadcast array."""
    return values.strides[-1] == 0 or bool((values == values[..., :1]).all())
