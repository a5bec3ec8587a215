"""Training of the study of widths, in about 50 minutes on one core.

    python -m analysis.findings.published_curves.widths.train

Runs that are listed in a width's ``trials.csv`` or ``curves.csv`` are not repeated.
"""

from __future__ import annotations

from pathlib import Path

from analysis.findings.ladder.train import tune_method
from analysis.findings.published_curves.conventions import design as conventions
from analysis.findings.published_curves.curves import train_series
from analysis.findings.published_curves.widths import design
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.runs.scenario.overrides import override

HERE = Path(__file__).parent


def train_width(width: int) -> None:
    """Tune each method's learning rate at a width, and train its series with QR on the reported seeds."""
    study = design.study(width)
    folder = HERE / str(width)
    folder.mkdir(exist_ok=True)
    for label, settings in study.methods.items():
        tuned = override(study.base, {**settings, **tune_method(expand_rungs(study), label, folder).chosen.changes})
        for series, changes in conventions.list_variants(label).items():
            if "optimizer.right_factor" not in changes:
                train_series(folder / "curves.csv", series, override(tuned, changes), study.seeds)
        print(f"{label} is finished at width {width}", flush=True)


if __name__ == "__main__":
    for width in design.WIDTHS[1:]:
        train_width(width)
