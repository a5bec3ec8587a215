"""The description of a model whose experts are divided among the workers of an expert-parallel group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from simdist._src.base.errors import InputError


class ExpertLayer(NamedTuple):
    """The routed experts of one mixture-of-experts layer.

    Attributes:
        experts: Their number in the whole model.
        numel: Elements of their input from one micro-batch, which has a row for each token and selected expert.
    """

    experts: int
    numel: int


class ExpertSplit(NamedTuple):
    """The layers that each group of ``size`` workers divides, by the name of their FSDP unit."""

    size: int
    layers: Mapping[str, tuple[ExpertLayer, ...]]


def count_local_experts(experts: int, size: int) -> int:
    """Return the number of a layer's experts on each of ``size`` workers, or raise InputError if it would differ."""
    if experts % size:
        raise InputError(f"mesh.experts: got {size} for layers of {experts} experts; expected a divisor of {experts}")
    return experts // size
