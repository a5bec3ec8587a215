"""Reader for ``tuning.json``, which records how a study's hyperparameters were tuned on separate seeds.

The runs next to that file are tuning trials. Reports include them only if given the tuning folder itself.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import Field

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.grouping import format_hyperparameters
from simdist._src.runs.storage.run_reader import TUNING_FILE, find_result_folders
from simdist._src.runs.storage.schemas import FileSchema, read_json, read_yaml

#: name suffix of a study's reduced (quick) version
QUICK_SUFFIX = "-quick"


class SavedTrial(FileSchema):
    """One hyperparameter setting that was tried, with its final loss per seed (None if diverged)."""

    changes: dict[str, Any]
    seeds: list[int] = Field(default_factory=list)
    losses: list[float | None] = Field(default_factory=list)
    status: Literal["done", "diverged", "failed"] = "done"
    folder: str = ""


class MethodTuning(FileSchema):
    """The tuning result of one method: its trials, the chosen values, and whether each beat its grid neighbors."""

    chosen: dict[str, Any]
    bracketed: dict[str, bool] = Field(default_factory=dict)
    trials: list[SavedTrial] = Field(default_factory=list)

    @property
    def best(self) -> SavedTrial | None:
        """The trial with the chosen values; None while tuning is in progress."""
        return next(
            (trial for trial in self.trials if canonical_json(trial.changes) == canonical_json(self.chosen)), None
        )

    @property
    def tied_trials(self) -> list[SavedTrial]:
        """The other trials that lose to the best by at most one standard deviation of the per-seed loss gaps."""
        return [
            trial
            for trial in self.trials
            if self.best is not None and trial is not self.best and _is_tied(self.best, trial)
        ]

    @property
    def is_clear_optimum(self) -> bool:
        """Whether the best trial ran on several seeds, beat its grid neighbors on all sides, and is tied with none."""
        tried = self.best is not None and len(self.best.seeds) > 1
        return tried and all(self.bracketed.values()) and not self.tied_trials


class TuningFile(FileSchema):
    """Schema of ``tuning.json``."""

    metric: str = "final_val_loss"
    methods: dict[str, MethodTuning] = Field(default_factory=dict)


@dataclass(frozen=True)
class TuningRecord:
    """A loaded ``tuning.json`` file.

    Attributes:
        path: the file.
        data: its parsed contents.
    """

    path: Path
    data: TuningFile

    @property
    def single_seed_methods(self) -> list[str]:
        """The methods whose chosen values were tried on one seed."""
        return [
            label
            for label, method in self.data.methods.items()
            if method.best is not None and len(method.best.seeds) < 2
        ]

    def rows(self) -> Iterator[tuple[str, SavedTrial, bool, float]]:
        """Yield (method, trial, whether it was chosen, its mean loss), each method's best trial first."""
        for label, tuned in self.data.methods.items():
            for trial in sorted(tuned.trials, key=_mean_loss):
                yield label, trial, trial is tuned.best, _mean_loss(trial)

    @property
    def grid_edges(self) -> list[str]:
        """Descriptions of the chosen values that lie on the edge of the tuning grid."""
        return [
            f"{label} ({format_hyperparameters({key: tuned.chosen.get(key)})})"
            for label, tuned in self.data.methods.items()
            for key, bracketed in tuned.bracketed.items()
            if not bracketed
        ]


def read_tunings(paths: Sequence[Path]) -> list[TuningRecord]:
    """Load every ``tuning.json`` at or below ``paths``.

    Raises:
        InputError: if a file is damaged.
    """
    files = dict.fromkeys(
        folder / TUNING_FILE for path in paths for folder, kind in find_result_folders(path) if kind == "tuning"
    )
    return [TuningRecord(file, TuningFile.model_validate(read_json(file, TuningFile))) for file in files]


def quick_study_name(file: Path) -> str:
    """Return the name of the study in ``file`` if it was run with ``--quick``, else an empty string."""
    try:
        name = str(read_yaml(file).get("name")) if file.exists() else ""
    except InputError:  # only a caveat depends on this file, so do not fail the report
        return ""
    return name if name.endswith(QUICK_SUFFIX) else ""


def _is_tied(best: SavedTrial, other: SavedTrial) -> bool:
    losses = dict(zip(best.seeds, best.losses, strict=False))
    both = [(losses.get(seed), loss) for seed, loss in zip(other.seeds, other.losses, strict=False)]
    leads = [second - first for first, second in both if first is not None and second is not None]
    # a setting that did very badly on the first seed is not run on others
    return len(leads) > 1 and statistics.fmean(leads) <= statistics.stdev(leads)


def _mean_loss(trial: SavedTrial) -> float:
    losses = [math.inf if loss is None else loss for loss in trial.losses]
    return float(np.mean(losses)) if losses and trial.status == "done" else math.inf
