"""The arms of the interval study, as ``analysis/findings/design.md`` registers them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from analysis.findings.recipes import design as recipes
from simdist import Scenario, StudySettings, TuningSettings
from simdist._src.runs.scenario.overrides import override

#: Micro-batches of 1,024 tokens between synchronizations. The first is tuned first, and the others start from it.
INTERVALS = (12, 4, 36)
MAX_TRIALS = 40
#: Each ``network.latency`` with the one-way latency between the sites, which crosses two links of the star.
LATENCIES = {"500us": "1ms", "15ms": "30ms"}
RECIPE = "Orth-Dion"
INNER = "Orth-Dion inner"
OUTER = "Orth-Dion outer"
#: The label of the best recipe in the recipe study.
BEST_RECIPE = "Orth-Dion d/4, 4-bit EF, 4-bit tables"

_WARMUP = 20
_LR = "optimizer.lr"
_AUXILIARY_LR = "optimizer.auxiliary.lr"
_OUTER_LR = "schedule.outer.lr"
_OUTER_AUXILIARY_LR = "schedule.outer.auxiliary.lr"
_MOMENTUM = "schedule.outer.momentum"
#: The ratios between neighboring learning rates. Those of SGD on a mean change are of order one, and take finer steps.
_COARSE = 2.0
_FINE = 1.4
_QUICK_STEPS = 72


class Axis(NamedTuple):
    """A tuned key's first value, and the ratio of its grid, which is None for a momentum."""

    start: float
    ratio: float | None = _COARSE

    def list_values(self, center: float) -> list[float]:
        """Return the first grid around ``center``."""
        if self.ratio is None:
            values = center / 2, center, (1 + center) / 2
        else:
            values = center / self.ratio, center, center * self.ratio
        return [float(f"{value:.3g}") for value in values]


class Arm(NamedTuple):
    """A method at one interval.

    Attributes:
        is_local: Whether it reaches the interval by local steps, instead of a larger batch.
        axes: Its tuned keys. An arm without any is reused from the recipe study.
    """

    method: str
    interval: int
    is_local: bool
    settings: dict[str, Any]
    axes: Mapping[str, Axis]

    @property
    def label(self) -> str:
        return format_label(self.method, self.interval)

    @property
    def accumulate(self) -> int:
        """The micro-batches in each step."""
        return 1 if self.is_local else self.interval


def format_label(method: str, interval: int) -> str:
    """Return the label of a method at an interval."""
    return f"{method}, every {interval}"


def build_arms() -> dict[str, Arm]:
    """Return the arms by label, in the order of training."""
    earlier = {label: arm.settings for label, arm in recipes.build_arms().items()}
    muon = earlier["Muon"]["optimizer"]
    factors = earlier[BEST_RECIPE]["optimizer"]
    batch_methods = {
        recipes.BASELINE: (earlier[recipes.BASELINE], {_LR: Axis(0.004), _AUXILIARY_LR: Axis(0.01)}),
        "Muon": ({"optimizer": {**muon, "form": "gather"}}, {_LR: Axis(0.02), _AUXILIARY_LR: Axis(0.01)}),
        RECIPE: (earlier[BEST_RECIPE], {_LR: Axis(0.02), _AUXILIARY_LR: Axis(0.005)}),
    }
    inner_axes = {_LR: Axis(0.01), _AUXILIARY_LR: Axis(0.0025)}
    nesterov_axes = {_OUTER_LR: Axis(0.8, _FINE), _MOMENTUM: Axis(0.6, None)}
    nesterov = {"name": "sgd", "lr": 0.8, "momentum": 0.6, "nesterov": True}
    local_methods: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Axis]]] = {
        recipes.LOCAL: (muon, {}, inner_axes | nesterov_axes),
        INNER: ({**factors, "factor_codec": None}, {}, inner_axes | {_LR: Axis(0.02)} | nesterov_axes),
        OUTER: (
            muon,
            {"outer": {**factors, "auxiliary": nesterov}, "outer_decay": True},
            {_OUTER_LR: Axis(0.08)} | inner_axes | {_OUTER_AUXILIARY_LR: Axis(0.8, _FINE)},
        ),
    }
    arms = []
    for interval in INTERVALS:
        for method, (optimizer, outer, axes) in local_methods.items():
            schedule = {"name": "muloco", "every": interval, **outer}
            arms.append(Arm(method, interval, True, {"optimizer": optimizer, "schedule": schedule}, axes))
        arms += [Arm(method, interval, False, settings, axes) for method, (settings, axes) in batch_methods.items()]
    for method, (settings, axes) in batch_methods.items():
        arms.append(Arm(method, 1, False, settings, axes if method == RECIPE else {}))
    return {arm.label: arm for arm in arms}


def build_base(arm: Arm, quick: bool = False) -> Scenario:
    """Return the job that an arm's settings apply to."""
    steps = (_QUICK_STEPS if quick else recipes.STEPS) // arm.accumulate
    changes: dict[str, Any] = {
        "steps": steps,
        "accumulate": arm.accumulate,
        "lr_schedule.warmup": min(_WARMUP, steps // 10),
        "mesh.one_hop": True,
    }
    if quick:
        changes |= {"workload.corpus": "stdlib", "workload.batch": 1, "workload.validation_batches": 1}
    return override(recipes.build_study(recipes.BASELINE, {}).base, changes)


def build_study(arm: Arm, tuned: Mapping[str, Mapping[str, float]], quick: bool = False) -> StudySettings:
    """Return the study of one arm.

    Args:
        tuned: The values that the finished arms chose, by label.
        quick: Whether to return a smoke test, which tunes one key.
    """
    earlier = recipes.build_study(recipes.BASELINE, {})
    settings = dict(arm.settings)
    if arm.method == OUTER:
        settings["schedule.outer.auxiliary.momentum"] = tuned[format_label(recipes.LOCAL, arm.interval)].get(
            _MOMENTUM, arm.settings["schedule"]["outer"]["auxiliary"]["momentum"]
        )
    starts = tuned[format_label(arm.method, INTERVALS[0])] if arm.interval in INTERVALS[1:] else {}
    grids = {key: axis.list_values(starts.get(key, axis.start)) for key, axis in arm.axes.items()}
    return StudySettings(
        name="intervals",
        base=build_base(arm, quick),
        methods={arm.label: settings},
        tuning=TuningSettings(
            over={_LR: grids[_LR]} if quick else grids, seeds=(100,), trials=3 if quick else MAX_TRIALS
        ),
        seeds=(0,) if quick else earlier.seeds,
        budgets=(1 / 2, 1) if quick else earlier.budgets,
    )
