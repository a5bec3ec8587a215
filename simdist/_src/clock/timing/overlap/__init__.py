"""Policies for overlapping communication with computation; importing this package registers them all."""

from simdist._src.clock.timing.overlap.dataflow import Dataflow
from simdist._src.clock.timing.overlap.ddp import DDP
from simdist._src.clock.timing.overlap.fsdp import FSDP
from simdist._src.clock.timing.overlap.no_overlap import NoOverlap
from simdist._src.clock.timing.overlap.policy import Overlap, overlaps

__all__ = ["DDP", "FSDP", "Dataflow", "NoOverlap", "Overlap", "overlaps"]
