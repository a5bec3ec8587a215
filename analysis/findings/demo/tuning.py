"""The tuning of the demo. Every method gets four keys and up to 16 trials, on one seed that the demo does not report.

    python -m analysis.findings.demo.tuning [METHOD ...]

Trials that are listed in ``trials.csv`` are not repeated. Delete it to train again, in about 5 minutes on one core.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from analysis.findings.ladder.train import tune_method
from scenarios import bandwidth_vs_convergence as demo
from scenarios.optimizers_study import around, grids
from simdist import StudySettings, TuningSettings
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

#: The rates start at those that were tuned for a model of width 96.
_GRIDS = {
    "AdamW": grids("betas.0", [0.5, 0.75, 0.875], lr=0.008),
    "Muon": grids("mu", [0.5, 0.75, 0.875], lr=0.08),
    "Dion d/4": grids("mu", [0.0, 0.5, 0.75], lr=0.12),
    "Orth-Dion d/4": grids("beta", [0.25, 0.5, 1.0], lr=0.12),
    "Orth-Dion d/8": grids("beta", [0.25, 0.5, 1.0], lr=0.12),
    "MuLoCo": {
        "schedule.outer.momentum": [0.15, 0.3, 0.6],
        "schedule.outer.lr": [0.571, 0.8, 1.12],
        "optimizer.lr": around("optimizer.lr", 0.08),
        "optimizer.auxiliary.lr": around("optimizer.auxiliary.lr", 0.08),
    },
}


def tune_demo(label: str) -> dict[str, Any]:
    """Return the best value of each of a method's tuned keys."""
    sweep = demo.sweep()
    study = StudySettings(
        base=override(sweep.base, {"engine": {"name": "stacked", "threads": 1}, "diagnostics.every": 0}),
        methods={label: {key: value for key, value in sweep.methods[label].items() if not key.startswith("engine")}},
        tuning=TuningSettings(over=_GRIDS[label], seeds=(100,), trials=16),
        rungs=({},),
    )
    return tune_method(expand_rungs(study), label, Path(__file__).parent).chosen.changes


if __name__ == "__main__":
    for method in sys.argv[1:] or _GRIDS:
        print(method, tune_demo(method), flush=True)
