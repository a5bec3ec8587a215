"""Policies for overlapping communication with computation."""

from simdist._src.clock.timing.overlap import DDP, FSDP, Dataflow, NoOverlap, Overlap

__all__ = ["DDP", "FSDP", "Dataflow", "NoOverlap", "Overlap"]
