"""Synchronous pipeline parallelism: GPipe (Huang et al., arXiv 1811.06965) and 1F1B (arXiv 2104.04473)."""

from __future__ import annotations

from collections.abc import Hashable
from typing import ClassVar, Literal

from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import TRAINING_FEATURES
from simdist._src.training.schedules.every_step import EveryStepProgram
from simdist._src.training.schedules.schedule import Schedule, schedules
from simdist._src.worker.program.program import Program


class PipelineSchedule(Schedule):
    """Base class for pipelines that are flushed before each update.

    Attributes:
        order: ``gpipe`` runs all forward passes before the first backward pass. ``1f1b`` alternates them once the
            pipeline is full, so that stage s of P (from 0) keeps the activations of at most P - s micro-batches.
    """

    order: Literal["1f1b", "gpipe"] = "1f1b"

    supports_stages: ClassVar[bool] = True
    compresses: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES

    def kind(self, step: int) -> Hashable:
        """Return the same key (None) for every step, telling dry runs that all steps issue the same operations."""
        return None

    def count_in_flight(self, stage: int, stages: int, micro_batches: int) -> int:
        return micro_batches if self.order == "gpipe" else super().count_in_flight(stage, stages, micro_batches)


@schedules.register("pipeline")
class Pipeline(PipelineSchedule):
    """GPipe or 1F1B: ``accumulate`` micro-batches flow through ``mesh.stages`` stages, which then update together.

    The gradients are those of the unsplit model. With P equal stages, M micro-batches and free transfers, workers idle
    for ``(P - 1) / (M + P - 1)`` of a step in either order. Stage s (from 0) keeps the activations of M micro-batches
    under GPipe, and of ``min(M, P - s)`` under 1F1B. See docs/parallelism.md#pipelines.

    Paper: arXiv 1811.06965, 2104.04473.

    Bytes: Per boundary, micro-batch and worker, the activations forward and their gradients backward: ``batch`` x
    ``context`` x ``width`` elements each for a decoder. Replicas all-reduce one model per step.

    Checked against: The unsplit model (``tests/training/schedules/pipeline/test_synchronous.py``) and
    ``torch.distributed.pipelining`` (``tests/training/schedules/pipeline/test_torch_pipelining.py``).
    """

    name: str = "pipeline"
    averages_exactly: ClassVar[bool] = True

    def program(self, job: Job) -> Program:
        return EveryStepProgram(job)
