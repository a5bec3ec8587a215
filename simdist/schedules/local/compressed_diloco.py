"""Base class for DiLoCo presets that compress the outer gradient."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, TypeAlias

from pydantic import BeforeValidator, SerializeAsAny, ValidationInfo, field_validator

from simdist.aggregation.aggregation import Aggregation, compressions
from simdist.named_config import ComponentKind
from simdist.parallelism.job import Job
from simdist.schedules.local.diloco import DiLoCo
from simdist.schedules.schedule import Conflicts
from simdist.settings import Coerced

_COMPRESSION = ComponentKind(compressions, Aggregation, "simdist.aggregation")

OuterCompression: TypeAlias = Annotated[
    Coerced[SerializeAsAny[Aggregation] | None],
    BeforeValidator(lambda value: None if value is None else _COMPRESSION.instantiate(value)),
]


class CompressedDiLoCo(DiLoCo):
    """Base class for DiLoCo with a default ``compression``, which takes the place of ``compression.replicas``."""

    compression: OuterCompression

    @field_validator("compression", mode="before")
    @classmethod
    def _apply_compression_defaults(cls, value: Any, info: ValidationInfo) -> Any:
        return cls._apply_defaults(value, info)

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
