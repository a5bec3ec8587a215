"""DiLoCo (Douillard et al., arXiv 2311.08105): replicas train independently and synchronize periodically."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar

from pydantic import Field, ValidationInfo, field_validator

from simdist._src.base.settings import PositiveInt
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.config import OptimizerSetting
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.outer_loop import OuterLoopSchedule
from simdist._src.training.schedules.outer_defaults import complete_auxiliary
from simdist._src.training.schedules.schedule import Conflicts, schedules

#: The outer optimizer settings from the paper.
OUTER_DEFAULTS: dict[str, Any] = {"lr": 0.7, "momentum": 0.9, "nesterov": True}


@schedules.register("diloco")
class DiLoCo(OuterLoopSchedule):
    """DiLoCo: replicas train independently, and an outer optimizer periodically applies their mean change.

    The outer gradient is the replicas' mean parameter change since the last synchronization. It is sent according to
    ``wire.outer`` and ``compression.replicas``. All replicas continue from the updated parameters and keep their inner
    optimizer state. Evaluation uses the mean of the replicas unless ``evaluation.of`` is set.

    Paper: arXiv 2311.08105. Its InnerOpt is ``optimizer``, and its OuterOpt is ``outer``.

    Bytes: One model all-reduced per round.

    Checked against: A plain loop of torch optimizers (``tests/training/schedules/test_diloco.py``).

    Attributes:
        every: Steps between synchronizations (H in the paper, which uses 500).
        outer: The outer optimizer, run at a constant learning rate. Any optimizer works; settings given without a
            ``name`` override those of the default, SGD with Nesterov momentum. A matrix optimizer leaves the
            embeddings, head and vectors to that default, unless you set its ``auxiliary``.
        offload: Keep the anchor, the outer optimizer's state and compression residuals in host memory. Each round then
            waits for their copies: the anchor twice to the device and once back, and the others once each way.
    """

    name: str = "diloco"
    every: PositiveInt = 100
    outer: OptimizerSetting = Field(default_factory=lambda: SGD(**OUTER_DEFAULTS))
    offload: bool = False

    conflicts: ClassVar[Conflicts] = {"outer_modes": "evaluates the parameters that its outer optimizer trains"}

    @property
    def outer_optimizer(self) -> Rule:
        return self.outer

    def averages(self, axis: str, job: Job) -> Job:
        return replace(super().averages(axis, job), offloads=self.offload)

    @field_validator("outer")
    @classmethod
    def _complete_auxiliary(cls, rule: Rule) -> Rule:
        return complete_auxiliary(rule, cls.model_fields["outer"].get_default(call_default_factory=True))

    @field_validator("outer", mode="before")
    @classmethod
    def _apply_defaults(cls, value: Any, info: ValidationInfo) -> Any:
        """Apply settings that name no component to the field's default one."""
        if not isinstance(value, Mapping) or "name" in value:
            return value
        default = cls.model_fields[str(info.field_name)].get_default(call_default_factory=True)
        return {**default.model_dump(exclude_unset=True), "name": default.name, **value}
