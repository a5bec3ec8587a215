"""The study of batches, weight decay and cooldown, as ``analysis/findings/design.md`` registers it.

simdist study analysis/findings/batches/design.py --out runs/batches
"""

from __future__ import annotations

from typing import Any

from analysis.findings.ladder import design as ladder
from simdist import StudySettings, TuningSettings
from simdist._src.runs.scenario.overrides import override

WIDTH = 40
STEPS = 1080
#: Batches of 1, 4 and 16 times the ladder's. The last has 68 steps, which must end with a synchronization.
_RUNGS = (
    {"workload.batch": 8},
    {"workload.batch": 32},
    {"workload.batch": 128, "steps": 68, "schedule.every": 34},
)


def _build_grids(lr: float, auxiliary_lr: float) -> dict[str, list[Any]]:
    """Return grids around the ladder's tuned rates. The middle weight decay shrinks a matrix by 0.2% per step."""
    decay = 0.002 / lr
    return {
        "optimizer.lr": [lr / 2, lr, lr * 2],
        "optimizer.weight_decay": [decay / 4, decay, decay * 4],
        "optimizer.auxiliary.lr": [auxiliary_lr / 2, auxiliary_lr, auxiliary_lr * 2],
    }


def study() -> StudySettings:
    """Return the ladder's middle rung, with a tuned weight decay and a cooldown that begins after the warm-up."""
    schedule = {"steps": STEPS, "lr_schedule.warmup": STEPS // 20, "lr_schedule.decay_fraction": None}
    outer = {"schedule.outer.lr": [0.408, 0.571, 0.8], "schedule.outer.momentum": [0.3, 0.6, 0.8]}
    grids = {
        "16-bit AdamW": _build_grids(0.008, 0.08),
        "1-bit Muon": _build_grids(0.02, 0.08),
        "4-bit Orth-Dion": _build_grids(0.08, 0.08),
        "2-bit MuLoCo": _build_grids(0.02, 0.02) | outer,
    }
    methods = ladder.study().methods
    return StudySettings(
        name="batches",
        budgets=(),
        base=override(ladder.scenario(), {**ladder.describe_model(WIDTH), **schedule}),
        methods={label: methods[label] for label in grids},
        tuning=TuningSettings(methods=grids, seeds=(100,), trials=14),
        seeds=(0, 1, 2),
        rungs=_RUNGS,
    )
