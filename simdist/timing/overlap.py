"""Policies for overlapping communication with computation."""

from simdist._src.clock.timing.overlap import FSDP, Dataflow, Overlap

__all__ = ["FSDP", "Dataflow", "Overlap"]
