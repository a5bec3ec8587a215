"""The next interval or rank of a planned study, for when a method's best setting is at the edge of those trained."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from simdist._src.extras.studies.loading import STUDY_FILE
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.extrapolation import extrapolate
from simdist._src.reports.compare.planned_studies import LadderStep
from simdist._src.reports.compare.token_multipliers import measure_token_multipliers
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.sweep_order import read_optional_yaml

#: A neighbor is trained only if it could save this fraction of the time.
MIN_SAVING = 0.03


def choose_neighbors(ladders: Collection[Sequence[LadderStep]], multipliers: Mapping[str, float]) -> list[str]:
    """Return the nearest untrained settings on either side of each ladder's best that could beat the fastest of all.

    A stronger setting is taken to need no fewer tokens than that best. A milder one is taken to need no fewer than any
    trained setting, or than its ``least_multiplier``.
    """
    times = [
        [
            (multipliers[step.label] * step.step_seconds, at)
            for at, step in enumerate(ladder)
            if step.label in multipliers
        ]
        for ladder in ladders
    ]
    limit = (1 - MIN_SAVING) * min((seconds for by_label in times for seconds, _ in by_label), default=0.0)
    labels = []
    for ladder, best in ((ladder, min(timed)[1]) for ladder, timed in zip(ladders, times, strict=True) if timed):
        own = multipliers[ladder[best].label]
        least = min(own, max(ladder[best].least_multiplier, min(multipliers.values())))
        for side, multiplier in (ladder[:best][::-1], least), (ladder[best + 1 :], own):
            labels += [step.label for step in side if multiplier * step.step_seconds < limit][:1]
    return [label for label in dict.fromkeys(labels) if label not in multipliers]


def choose_next_methods(study: StudySettings, out: Path) -> list[str]:
    """Return the labels to add to a study whose present methods have finished in ``out``."""
    if study.scaled_from is None or study.rungs:
        return []
    ladders = [ladder for label, ladder in study.scaled_from.ladders.items() if label in study.methods]
    measured = measure_token_multipliers(compare([out])) if ladders else {}
    expected = {
        label: extrapolate(multiplier, study.scaled_from.parameters).value for label, multiplier in measured.items()
    }
    labels = choose_neighbors(ladders, expected)
    return [label for label in labels if label not in study.methods]


def add_neighbors(study: StudySettings, labels: Collection[str]) -> StudySettings:
    """Return a study that also trains the steps of its ladders with these labels, each tuned like its contender."""
    ladders = study.scaled_from.ladders if study.scaled_from else {}
    steps = {
        step.label: (contender, step)
        for contender, ladder in ladders.items()
        for step in ladder
        if contender in study.methods and step.label not in study.methods
    }
    methods, tuning = dict(study.methods), study.tuning
    for contender, step in (steps[label] for label in labels if label in steps):
        methods[step.label] = {**methods[contender], **step.changes}
        if tuning and (grids := tuning.methods.get(contender)):
            if "optimizer.lr" in grids:  # another rank starts at another rate
                old, new = (override(study.base, methods[label]).optimizer.lr for label in (contender, step.label))
                grids = {**grids, "optimizer.lr": [float(f"{rate * new / old:.4g}") for rate in grids["optimizer.lr"]]}
            tuning = tuning.model_copy(update={"methods": {**tuning.methods, step.label: grids}})
    return study.model_copy(update={"methods": methods, "tuning": tuning})


def add_stored_neighbors(study: StudySettings, out: Path) -> StudySettings:
    """Return a study with the neighbors that an earlier command has added in ``out``, whose runs are not stale."""
    return (
        add_neighbors(study, read_optional_yaml(out / STUDY_FILE).get("methods") or ()) if study.scaled_from else study
    )
