"""Simple compute models for timing tests."""

from __future__ import annotations

from collections.abc import Sequence

from simdist._src.clock.timing.compute.roofline import ComputeModel


def model_with_speeds(flops_per_second: Sequence[float]) -> ComputeModel:
    """Return a compute model with the given FLOP/s per worker, in which memory is never the bottleneck."""
    first = flops_per_second[0]
    return ComputeModel(first, tuple(first / speed for speed in flops_per_second))
