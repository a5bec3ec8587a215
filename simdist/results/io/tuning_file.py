"""``tuning.json``: how the settings of a study's methods were chosen, on seeds that its report does not use.

What lies beside it are trials. They are no result, and compared only where their folder itself is asked for.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from pydantic import Field

from simdist.errors import InputError
from simdist.results.compare.confidence_intervals import interval
from simdist.results.compare.grouping import setting_words
from simdist.results.config_diff import canonical
from simdist.results.io.run_reader import TUNING, folders_below
from simdist.results.io.schemas import Saved, read_json, read_yaml

#: how the name of a study's small form ends
SMALL = "-quick"


class Trial(Saved):
    """One setting that was tried, with a final loss for each of its seeds; null where it diverged."""

    changes: dict[str, Any]
    seeds: list[int] = Field(default_factory=list)
    losses: list[float | None] = Field(default_factory=list)
    status: Literal["done", "diverged", "failed"] = "done"
    folder: str = ""


class Tuned(Saved):
    """A method's trials, the values that were chosen, and whether better ones were looked for on both sides."""

    chosen: dict[str, Any]
    bracketed: dict[str, bool] = Field(default_factory=dict)
    trials: list[Trial] = Field(default_factory=list)

    @property
    def best(self) -> Trial | None:
        """The trial whose values were chosen; None while the search goes on."""
        return next((one for one in self.trials if canonical(one.changes) == canonical(self.chosen)), None)

    @property
    def level(self) -> list[Trial]:
        """The trials that the chosen one leads by no more than this lead differs between seeds (its deviation)."""
        return [one for one in self.trials if self.best is not None and one is not self.best and _level(self.best, one)]

    @property
    def known(self) -> bool:
        """Whether the chosen values are better than those on all sides, for what a few seeds can tell."""
        tried = self.best is not None and len(self.best.seeds) > 1
        return tried and all(self.bracketed.values()) and not self.level


class TuningFile(Saved):
    """``tuning.json``."""

    metric: str = "final_val_loss"
    methods: dict[str, Tuned] = Field(default_factory=dict)


@dataclass(frozen=True)
class Tuning:
    """One ``tuning.json``.

    Attributes:
        path: the file.
        found: what it says.
    """

    path: Path
    found: TuningFile

    @property
    def on_one_seed(self) -> list[str]:
        """The methods whose chosen values were tried on one seed."""
        return [label for label, one in self.found.methods.items() if one.best is not None and len(one.best.seeds) < 2]

    def rows(self) -> Iterator[tuple[str, Trial, bool, float]]:
        """Yield (method, trial, whether it was chosen, its mean loss), each method's best trial first."""
        for label, tuned in self.found.methods.items():
            for trial in sorted(tuned.trials, key=_mean):
                yield label, trial, trial is tuned.best, _mean(trial)

    @property
    def open_ends(self) -> list[str]:
        """Say which chosen values are the first or the last that were tried."""
        return [
            f"{label} ({setting_words({key: tuned.chosen.get(key)})})"
            for label, tuned in self.found.methods.items()
            for key, bracketed in tuned.bracketed.items()
            if not bracketed
        ]


def tunings(paths: Sequence[Path]) -> list[Tuning]:
    """Read every ``tuning.json`` at or below some folders.

    Raises:
        InputError: for one that is damaged.
    """
    files = dict.fromkeys(folder / TUNING for path in paths for folder, kind in folders_below(path) if kind == "tuning")
    return [Tuning(file, TuningFile.model_validate(read_json(file, TuningFile))) for file in files]


def small_study(run: Path) -> str:
    """Return the name of the study that a run is of, if that is the small form of another; else nothing."""
    file = run.parent.parent / "study.yaml"
    try:
        name = str(read_yaml(file).get("name")) if file.exists() else ""
    except InputError:  # a broken one: a caution is no reason to show nothing
        return ""
    return name if name.endswith(SMALL) else ""


def _level(best: Trial, other: Trial) -> bool:
    losses = dict(zip(best.seeds, best.losses, strict=False))
    both = [(losses.get(seed), loss) for seed, loss in zip(other.seeds, other.losses, strict=False)]
    leads = [second - first for first, second in both if first is not None and second is not None]
    # a setting that was hopeless on the first seed has no other
    return len(leads) > 1 and statistics.fmean(leads) <= statistics.stdev(leads)


def _mean(trial: Trial) -> float:
    losses = [math.inf if loss is None else loss for loss in trial.losses]
    return interval(losses).mean if losses and trial.status == "done" else math.inf
