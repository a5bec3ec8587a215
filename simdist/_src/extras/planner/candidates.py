"""The rows of ``simdist plan --compare``, and the settings that they share."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from simdist._src.extras.planner.families import ADAMW, Setting
from simdist._src.runs.batch_split import count_micro_batches, reset_shares
from simdist._src.runs.scenario import Scenario

#: The scenario sections that define a method. A candidate resets them, and inherits all other settings.
BASELINE: dict[str, Any] = {"optimizer": dict(ADAMW.optimizer), "schedule": "every_step", "compression": {}}
#: The labels of the rows that belong to no family.
OWN_METHOD = "As configured"
ONE_SITE = "AdamW, one site"
PIPELINE = "AdamW, pipeline"


@dataclass(frozen=True)
class Candidate:
    """A method to compare.

    Attributes:
        label: identifies the row on any link.
        settings: overrides of :data:`BASELINE`.
        setting: the family and its values; None if the method belongs to no family.
        exact: whether the method makes the baseline's updates if it has the same global batch.
    """

    label: str
    settings: Mapping[str, Any]
    setting: Setting | None = None
    exact: bool = False

    @property
    def name(self) -> str:
        """The label with the interval, rank and bits."""
        return self.setting.name if self.setting else self.label


def select_precision(scenario: Scenario, given: Collection[str]) -> dict[str, str]:
    """Return the overrides with which all methods send bf16 in place of fp32, unless the keys ``given`` ask for that.

    Halving the bytes is the first remedy for a slow link, so a method has to beat a baseline that uses it.
    """
    if scenario.codecs["grads"] != "fp32" or {"wire", "wire.grads", "precision.reduce_dtype"} & set(given):
        return {}
    kinds = [kind for kind in ("grads", "factors") if scenario.codecs[kind] == "fp32" and f"wire.{kind}" not in given]
    return {f"wire.{kind}": "bf16" for kind in kinds}


def describe_pipeline(scenario: Scenario) -> dict[str, Any]:
    """Return the overrides that replace each replica by a stage at the same global batch, if there are any."""
    mesh = scenario.mesh
    if mesh.replicas == 1 or mesh.stages > 1:
        return {}
    count = math.ceil(round(count_micro_batches(scenario) / mesh.shards, 6))
    return {"mesh.replicas": 1, "mesh.stages": mesh.replicas, "accumulate": count, **reset_shares(scenario)}
