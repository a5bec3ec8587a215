"""Training of the study of conventions, in about 45 minutes on one core.

    python -m analysis.findings.published_curves.conventions.train

Runs that are listed in ``trials.csv`` or ``curves.csv`` are not repeated.
"""

from __future__ import annotations

from pathlib import Path

from analysis.findings.ladder.train import tune_method
from analysis.findings.published_curves.conventions import design
from analysis.findings.published_curves.curves import train_series
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent


def main() -> None:
    """Tune each method, and train its series on the reported seeds."""
    study = design.study()
    rungs = expand_rungs(study)
    for label, settings in study.methods.items():
        tuned = override(study.base, {**settings, **tune_method(rungs, label, HERE).chosen.changes})
        for series, changes in design.list_variants(label).items():
            train_series(HERE / "curves.csv", series, override(tuned, changes), study.seeds)
        print(f"{label} is finished", flush=True)


if __name__ == "__main__":
    main()
