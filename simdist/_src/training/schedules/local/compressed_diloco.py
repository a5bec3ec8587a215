"""Base class for DiLoCo presets that compress the outer gradient."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pydantic import ValidationInfo, field_validator

from simdist._src.training.aggregation.aggregation import CompressionSetting
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.diloco import DiLoCo
from simdist._src.training.schedules.schedule import Conflicts


class CompressedDiLoCo(DiLoCo):
    """Base class for DiLoCo with a default ``compression``, which takes the place of ``compression.replicas``."""

    compression: CompressionSetting

    @field_validator("compression", mode="before")
    @classmethod
    def _apply_compression_defaults(cls, value: Any, info: ValidationInfo) -> Any:
        return value if isinstance(value, dict) and "groups" in value else cls._apply_defaults(value, info)

    def list_conflicts(self) -> Conflicts:
        own = {"compression.replicas": ("has its own compression", "schedule.compression=null")}
        return {**super().list_conflicts(), **(own if self.compression else {})}

    def averages(self, axis: str, job: Job) -> Job:
        job = super().averages(axis, job)
        if axis != "replicas" or self.compression is None:
            return job
        self.compression.check("replicas")
        if job.mesh.replicas > 1:
            self.compression.check_members(job.mesh.replicas)
        return replace(job, compressions=replace(job.compressions, replicas=self.compression))
