"""MuLoCo (Thérien et al., arXiv 2505.23725): DiLoCo with Muon inside and a quantized outer gradient."""

from __future__ import annotations

from statistics import fmean

from pydantic import Field

from simdist._src.base.settings import PositiveInt
from simdist._src.training.aggregation.aggregation import CompressionSetting
from simdist._src.training.aggregation.error_feedback import ErrorFeedback
from simdist._src.training.optimizers.config import OptimizerSetting
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.compressed_diloco import CompressedDiLoCo
from simdist._src.training.schedules.schedule import schedules


@schedules.register("muloco")
class MuLoCo(CompressedDiLoCo):
    """MuLoCo: DiLoCo with Muon inside and a 2-bit outer gradient with error feedback (arXiv 2505.23725).

    The inner optimizer is the scenario's, so set ``optimizer.name: muon``. The period, outer optimizer and residual
    decay default to those of the compressed example in facebookresearch/MuLoCo.

    Bytes: As ``diloco``, at about 2.25 bits per parameter by default.

    Deviations: The paper compares several compressors; the default one and its bucket size are our choice. With error
    feedback, that code applies the outer learning rate twice, so its 0.8 corresponds to ``outer.lr: 0.64`` here.

    Checked against: ``diloco`` with the same compressor (``tests/training/schedules/test_outer_loop_methods.py``). Only
    the quantizer, ``minmax``, is compared with the authors' code.

    Attributes:
        every: Steps between synchronizations.
        outer: The outer optimizer, as for ``diloco``.
        compression: The compression of the outer gradient, or null for none. Settings given without a ``name``, such as
            ``codec`` and ``decay``, apply to the default, ``error_feedback``.
        outer_decay: Whether an outer matrix optimizer, such as ``orth_dion``, follows ``lr_schedule`` too, by its mean
            factor in each round. Unlike SGD's, its orthonormal step does not shrink with the inner steps.
    """

    name: str = "muloco"
    every: PositiveInt = 30
    outer: OptimizerSetting = Field(default_factory=lambda: SGD(lr=0.8, momentum=0.9, nesterov=True))
    compression: CompressionSetting = Field(default_factory=lambda: ErrorFeedback(codec="minmax(bits=2)", decay=0.9))
    outer_decay: bool = False

    def compute_matrix_scale(self, job: Job, step: int) -> float:
        if not self.outer_decay:
            return 1.0
        # A real job may outlast its schedule.
        return fmean(
            job.lr_schedule.at(min(past, job.steps), job.steps, 1.0) for past in range(step - self.every, step)
        )

    def review(self, job: Job) -> list[str]:
        notes = super().review(job)
        if not isinstance(job.rule, Muon):
            name = job.rule.name
            notes.append(f"optimizer.name: the published {self.name} uses muon; with {name} it is a different method")
        if self.outer_decay and not self.outer.by_matrix:
            notes.append(f"schedule.outer_decay: has no effect because {self.outer.name} is no matrix optimizer")
        return notes
