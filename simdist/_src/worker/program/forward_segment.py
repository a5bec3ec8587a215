"""Segments of a forward pass through FSDP units that may be nested."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from simdist._src.base.compute_types import DtypeFlops, PassOperators


class ForwardSegment(NamedTuple):
    """A part of an FSDP unit's forward call that runs without entering another unit.

    A call is split into several segments when the unit calls other units.

    Attributes:
        unit: Name of the unit.
        forward_flops: Forward FLOPs of the segment, per worker and step.
        backward_flops: Backward FLOPs of the segment, per worker and step.
        begins: Whether this is the first segment of the call. FSDP2 all-gathers the unit before that segment.
        ends: Whether this is the last segment of the call.
        differentiated: Whether the call has a backward pass. False if it runs with gradients disabled.
        forward_operators, backward_operators: The operators of the two passes by kind, or None if unknown.
        dtypes: The proportions of the dtypes in which its matmuls run; empty if the model uses only its parameters'.
    """

    unit: str
    forward_flops: float
    backward_flops: float
    begins: bool = True
    ends: bool = True
    differentiated: bool = True
    forward_operators: PassOperators | None = None
    backward_operators: PassOperators | None = None
    dtypes: tuple[DtypeFlops, ...] = ()


#: Factors on the (forward, backward) FLOPs of FSDP units for one batch, by unit name. Units that are absent have 1.
CostScales: TypeAlias = "dict[str, tuple[float, float]]"
