"""Policies for overlapping communication with computation; importing this package registers them all."""

from simdist.timing.overlap.dataflow import Dataflow
from simdist.timing.overlap.ddp import DDP
from simdist.timing.overlap.fsdp import FSDP
from simdist.timing.overlap.no_overlap import NoOverlap
from simdist.timing.overlap.policy import Overlap, overlaps

__all__ = ["DDP", "FSDP", "Dataflow", "NoOverlap", "Overlap", "overlaps"]
