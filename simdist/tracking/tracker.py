"""What a tool for watching runs is asked to do, and what it is told of a run."""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from simdist.credentials import redact_data
from simdist.errors import InputError, installing
from simdist.registry import Registry
from simdist.results.config_diff import flat
from simdist.results.io.output_folder import kind_of
from simdist.results.io.step_columns import COLUMNS

#: what runs are filed under in tools that have projects, unless the user's own settings of the tool say another
PROJECT = "simdist"

#: folders between that of a study and one of its runs' own, at most
_DEEPEST = 3

#: columns of ``steps.parquet`` by the names that charts usually have; those that users add keep theirs
NAMES = {name: column.chart for name, column in COLUMNS.items() if name != "step"}


@dataclass(frozen=True)
class About:
    """What a tool is told of a run before its first step.

    Attributes:
        name: the scenario's label, or the folder's name; that of its point for a run of a sweep, which tells it apart.
        group: the sweep or study that it belongs to; empty: none.
        folder: the run folder.
        scenario: the resolved scenario as plain data.
    """

    name: str
    group: str
    folder: Path
    scenario: Mapping[str, Any]

    @property
    def settings(self) -> dict[str, bool | int | float | str]:
        """The scenario by dotted keys, for tools that know single values only; without what is not set."""
        return {
            key: value if isinstance(value, bool | int | float | str) else str(value)
            for key, value in flat(self.scenario).items()
            if value is not None
        }


def about(folder: Path, scenario: Mapping[str, Any]) -> About:
    """Return what there is to tell of the run in a folder."""
    above = [one for one in [*folder.resolve().parents][:_DEEPEST] if kind_of(one) in ("sweep", "study", "tuning")]
    # a trial of a tuning is a setting's folder with a run for each seed
    point = ",".join(folder.resolve().relative_to(above[0]).parts) if above else ""
    name = point or scenario.get("label") or folder.resolve().name
    return About(name, above[-1].name if above else "", folder, redact_data(scenario))


class Tracker(ABC):
    """One run in one tool. Whatever a method raises is told, and ends no run.

    Attributes:
        package: what must be installed, and the extra that installs it; empty: nothing.
    """

    package: ClassVar[str] = ""

    @abstractmethod
    def begin(self, run: About) -> None:
        """Open the run in the tool."""

    @abstractmethod
    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        """Take the numbers of a step, which may not be finite.

        Args:
            step: counted from 1.
            seconds: simulated, since the run began.
            numbers: by the names of :data:`NAMES`.
        """

    @abstractmethod
    def end(self, summary: Mapping[str, Any]) -> None:
        """Take ``summary.json``, and write or send all that is still under way."""


trackers: Registry[type[Tracker]] = Registry("tracker")


def chosen(names: str | Iterable[str]) -> dict[str, type[Tracker]]:
    """Return trackers by their names, with their packages loaded.

    Raises:
        InputError: for an unknown name, or a package that is not installed, with the extra that brings it.
    """
    found = {name: trackers.get(name) for name in ([names] if isinstance(names, str) else names)}
    for name, tracker in found.items():
        if not (isinstance(tracker, type) and issubclass(tracker, Tracker)):
            raise InputError(f"got tracker {name!r}, which is {tracker!r}; expected a class derived from Tracker")
        if tracker.package and not _is_there(tracker.package):
            raise InputError(
                f"got tracker {name!r}, but the package {tracker.package!r} is not installed; expected the extra "
                f"{tracker.package!r}: {installing(tracker.package)}"
            )
    return found


def _is_there(package: str) -> bool:
    try:
        # W&B writes into a folder ``wandb``, which Python takes for a package without files where the real one is not
        return importlib.import_module(package).__file__ is not None
    except ImportError:
        return False


def ended_well(summary: Mapping[str, Any]) -> bool:
    """Return whether a run came to its end, or was ended on purpose."""
    return summary.get("status", "done") in ("done", "stopped")


def numbers_of(row: Mapping[str, Any]) -> dict[str, float]:
    """Return what was measured in a row of ``steps.parquet``, by the names that charts have.

    >>> numbers_of({"step": 3, "train_loss": 2.5, "val_loss": None, "mine": 1.0})
    {'train/loss': 2.5, 'mine': 1.0}
    """
    return {NAMES.get(key, key): value for key, value in row.items() if key != "step" and value is not None}
