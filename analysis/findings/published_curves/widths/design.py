"""The study of Orth-Dion's multipliers at three widths, as ``analysis/findings/design.md`` registers it."""

from __future__ import annotations

from typing import Any

from analysis.findings.ladder.train import tune_method
from analysis.findings.published_curves.conventions import design as conventions
from analysis.findings.published_curves.conventions.train import HERE as CONVENTIONS_FOLDER
from simdist import StudySettings, TuningSettings
from simdist._src.extras.studies.rungs import expand_rungs

#: The first width is that of the study of conventions, whose runs it reuses.
WIDTHS = (48, 96, 192)
#: The demo's convention, and the one with Dion's default momentum.
CONVENTIONS = ("code 0.5", "code 0.05")
SEEDS = (0, 1, 2)


def study(width: int) -> StudySettings:
    """Return the search for each method's learning rate at a width, around its tuned value at the first width."""
    first = conventions.study()
    methods: dict[str, dict[str, Any]] = {}
    grids = {}
    for label in (conventions.MUON, *CONVENTIONS):
        tuned = dict(tune_method(expand_rungs(first), label, CONVENTIONS_FOLDER).chosen.changes)
        methods[label] = {**first.methods[label], **tuned}
        grids[label] = {"optimizer.lr": conventions.build_grids(tuned["optimizer.lr"])["optimizer.lr"]}
    tuning = TuningSettings(methods=grids, seeds=(100,), trials=4)
    return StudySettings(base=conventions.scenario(width), methods=methods, tuning=tuning, seeds=SEEDS, rungs=({},))
