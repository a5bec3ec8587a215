"""A forward pass as a route through FSDP units, some of which call others."""

from __future__ import annotations

from typing import NamedTuple


class Stretch(NamedTuple):
    """What a unit computes of one of its calls without a break: others that it calls come in between.

    Attributes:
        unit: its name.
        forward_flops: per worker and step, of this stretch; ``backward_flops`` likewise.
        begins: whether the call begins here: FSDP2 gathers the unit before.
        ends: whether it ends here.
        differentiated: whether a backward pass goes through this call: not where it runs without gradients.
    """

    unit: str
    forward_flops: float
    backward_flops: float
    begins: bool = True
    ends: bool = True
    differentiated: bool = True
