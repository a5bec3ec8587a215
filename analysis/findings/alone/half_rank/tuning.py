"""The tuning of the demo's Orth-Dion at rank d/8, with the job, keys, seed and trials that its rivals had.

    python -m analysis.findings.alone.half_rank.tuning

Trials that are listed in ``trials.csv`` are not repeated. Delete it to train again, in about 10 minutes on one core.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from analysis.findings import studies
from analysis.findings.ladder.train import tune_method
from analysis.findings.recompute import LOW_RANK
from scenarios.optimizers_study import RATIOS, around
from simdist import StudySettings, TuningSettings
from simdist.studies.rungs import expand_rungs


def tune_half_rank() -> dict[str, Any]:
    """Return the best value of each tuned key, from a search that starts at the best values of rank d/4."""
    start = studies.chosen("alone")[LOW_RANK]
    grids = {"optimizer.beta": [0.25, 0.5, 1.0], **{key: around(key, start[key]) for key in RATIOS}}
    fixed = {key: value for key, value in start.items() if key not in grids}
    study = StudySettings(
        base=studies.alone().base,
        methods={"Orth-Dion d/8": {**fixed, "optimizer.rank_fraction": 1 / 8}},
        tuning=TuningSettings(over=grids, seeds=(100,), trials=16),
        rungs=({},),
    )
    return tune_method(expand_rungs(study), "Orth-Dion d/8", Path(__file__).parent).chosen.changes


if __name__ == "__main__":
    print(tune_half_rank())
