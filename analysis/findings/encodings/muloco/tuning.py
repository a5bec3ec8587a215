"""The tuning of MuLoCo in ``scenarios/encoded_optimizers.py``, with the steps, seed and trials that its rivals had.

    python -m analysis.findings.encodings.muloco.tuning

Trials that are listed in ``trials.csv`` are not repeated. Delete it to train again, in about 20 minutes on one core.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from analysis.findings.encodings.design import TUNING_SEED
from analysis.findings.ladder.train import tune_method
from scenarios import encoded_optimizers
from simdist import StudySettings, TuningSettings
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

#: One worker per site has the same batch as four, and trains faster.
_JOB = {
    "steps": 200,
    "lr_schedule.warmup": 20,
    "mesh.shards": 1,
    "workload.batch": 16,
    "network.island_size": 1,
    "evaluation.every": 0,
    "diagnostics.every": 0,
    "engine": {"name": "stacked", "threads": 1},
}
_GRIDS = {
    "schedule.outer.momentum": [0.15, 0.3, 0.6, 0.8],
    "schedule.outer.lr": [0.571, 0.8, 1.12],
    "optimizer.lr": [0.0533, 0.08, 0.12],
    "optimizer.auxiliary.lr": [0.04, 0.08, 0.16],
}


def tune_muloco() -> dict[str, Any]:
    """Return the best value of each tuned key."""
    schedule = {"name": "muloco", "every": 5, "compression": None}
    study = StudySettings(
        base=override(encoded_optimizers.scenario(), _JOB),
        methods={"MuLoCo": {"optimizer": encoded_optimizers.BEST["Muon"], "schedule": schedule, "wire.outer": "bf16"}},
        tuning=TuningSettings(over=_GRIDS, seeds=(TUNING_SEED,), trials=16),
        rungs=({},),
    )
    return tune_method(expand_rungs(study), "MuLoCo", Path(__file__).parent).chosen.changes


if __name__ == "__main__":
    print(tune_muloco())
