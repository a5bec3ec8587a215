"""Which overlap policies let a step be simulated in parts."""

from __future__ import annotations

from simdist._src.clock.timing.overlap.dataflow import Dataflow
from simdist._src.clock.timing.overlap.ddp import DDP
from simdist._src.clock.timing.overlap.fsdp import FSDP
from simdist._src.clock.timing.overlap.no_overlap import NoOverlap
from simdist._src.clock.timing.overlap.policy import Overlap


def has_known_barriers(overlap: Overlap) -> bool:
    """Return whether each micro-batch and each receive gets the same tasks, after all earlier ones, wherever it is.

    A user's policy, even a subclass of one of these, may look at the whole step.
    """
    return type(overlap) in (DDP, FSDP, Dataflow, NoOverlap)
